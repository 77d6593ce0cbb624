//! The stored form of a run-once job's result.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::views::{Once, Output};

/// The maximum size of a stored result, in bytes.
const RESULT_BYTES_MAX: usize = 32 << 10;

/// Serializes a result and checks its size.
pub fn output_of<T: Serialize + ?Sized>(result: &T) -> Result<Output, String> {
    let result = serde_json::to_vec(result).map_err(|error| error.to_string())?;
    let output = Output { result, errors: Vec::new() };
    check_len(&output).map(|()| output)
}

/// Checks that an output is small enough to be stored.
pub fn check_len(output: &Output) -> Result<(), String> {
    let len = output.result.len() + output.errors.len();
    if len <= RESULT_BYTES_MAX {
        return Ok(());
    }
    Err(format!("the result has {len} bytes, but the limit is {RESULT_BYTES_MAX}"))
}

impl Once {
    /// Deserializes the stored result.
    ///
    /// # Errors
    ///
    /// [`Error::NoResult`] if the result was not stored, has expired, is withheld or cannot be
    /// deserialized as `T`.
    pub fn result<T: DeserializeOwned>(&self) -> Result<T, Error> {
        let no_result = |why: String| Error::NoResult { name: self.name.clone(), why };
        if self.is_output_withheld {
            let why = "the result is withheld, because it requires the write permission on the key";
            return Err(no_result(why.to_owned()));
        }
        let output = self.output.as_ref();
        let Output { result, .. } =
            output.ok_or_else(|| no_result("the result has expired".to_owned()))?;
        if result.is_empty() {
            return Err(no_result("no result was stored".to_owned()));
        }
        serde_json::from_slice(result).map_err(|error| no_result(error.to_string()))
    }
}
