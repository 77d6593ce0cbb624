//! The hash that identifies the input of a run-once job.

use serde::Serialize;
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Serializes the input as JSON and returns its SHA-256 hash. Object keys are sorted first, because
/// the iteration order of a hash map varies. The clients in other languages compute the same hash:
/// see `docs/reference/once-encoding.md`.
pub fn digest<I: Serialize + ?Sized>(input: &I) -> serde_json::Result<Vec<u8>> {
    let sorted = sorted(serde_json::to_value(input)?);
    Ok(Sha256::digest(serde_json::to_vec(&sorted)?).to_vec())
}

fn sorted(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut fields: Vec<_> =
                fields.into_iter().map(|(name, value)| (name, sorted(value))).collect();
            fields.sort_by(|(one, _), (other, _)| one.cmp(other));
            Value::Object(fields.into_iter().collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(sorted).collect()),
        plain => plain,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap};

    use super::*;

    #[test]
    fn input_hash_ignores_field_order() {
        let names: Vec<String> = (0..50).map(|i| format!("field {i}")).collect();
        let hashed: HashMap<&str, u32> = names.iter().map(String::as_str).zip(0..).collect();
        let ordered: BTreeMap<&str, u32> = hashed.iter().map(|(name, i)| (*name, *i)).collect();
        assert_eq!(digest(&[&hashed]).unwrap(), digest(&[&ordered]).unwrap());
        assert_ne!(digest(&hashed).unwrap(), digest(&[&ordered]).unwrap());
        assert_ne!(digest("1").unwrap(), digest(&1).unwrap());
    }

    #[test]
    fn input_hashes_match_the_cross_language_vectors() {
        let vectors = include_str!("../../testdata/once-inputs.jsonl");
        assert!(vectors.lines().count() > 40);
        for line in vectors.lines() {
            let vector: BTreeMap<String, String> = serde_json::from_str(line).unwrap();
            let input: Value = serde_json::from_str(&vector["json"]).unwrap();
            assert_eq!(sorted(input.clone()).to_string(), vector["canonical"]);
            let hash = digest(&input).unwrap();
            let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hash, vector["sha256"], "{line}");
        }
    }

    #[test]
    fn single_precision_floats_are_widened_before_hashing() {
        assert_eq!(digest(&0.1_f32).unwrap(), digest(&0.100_000_001_490_116_12_f64).unwrap());
    }

    #[test]
    fn input_that_cannot_be_serialized_is_rejected() {
        assert!(digest(&HashMap::from([((1, 2), 3)])).is_err());
    }
}
