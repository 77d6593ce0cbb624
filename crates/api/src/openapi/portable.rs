//! Rewrites derived schemas into the subset of OpenAPI that code generators support.
//! `compat/http/generators.sh` checks the result with real generators.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value, json};

/// Rewrites a named schema, and the schemas in it. Every value on the wire remains valid.
pub(super) fn rewrite(schema: &mut Schema) {
    flatten_variants(schema);
    remove_unusable_default(schema);
    require_flagged_fields(schema);
    // Generators use 32 bits for a format that they do not know, such as `uint64`.
    if schema.get("format").and_then(Value::as_str).is_some_and(|it| it.starts_with("uint")) {
        schema.insert("format".into(), json!("int64"));
    }
    // Unless this is explicit, Java and Go clients reject the fields that a later release adds.
    if schema.get("properties").is_some() {
        schema.ensure_object().entry("additionalProperties").or_insert(json!(true));
    }
    let mut rewrite_nested = |nested: &mut Schema| {
        assert!(nested.get("properties").is_none(), "this object needs a named type: {nested:?}");
        rewrite(nested);
    };
    transform_subschemas(&mut rewrite_nested, schema);
}

/// Replaces `oneOf`, because generated clients ignore `const` and so match several variants.
fn flatten_variants(schema: &mut Schema) {
    let Some(Value::Array(variants)) = schema.remove("oneOf") else { return };
    let first = &variants[0]["properties"];
    let tag = first.as_object().and_then(|it| it.keys().find(|it| first[it]["const"].is_string()));
    let text = |it: &Value| it["description"].as_str().unwrap_or_default().to_owned();
    let (mut names, mut description) = (Vec::new(), text(schema.as_value()) + "\n");
    let mut fields = Map::new();
    for variant in &variants {
        let name = tag.map_or(variant, |tag| &variant["properties"][tag])["const"].as_str();
        let name = name.expect("an enum needs documented unit variants, or an internal tag");
        description.extend(["\n- `", name, "`: ", &text(variant)]);
        names.push(name);
        fields.extend(variant["properties"].as_object().cloned().unwrap_or_default());
    }
    let mut flat = json!({ "type": "string", "enum": names });
    if let Some(tag) = tag {
        fields.insert(tag.clone(), flat);
        flat = json!({ "type": "object", "properties": fields, "required": [tag] });
    }
    flat["description"] = json!(description.trim());
    *schema = flat.try_into().unwrap();
}

/// Java clients send a null default, although a null input differs from no input. Go clients do not
/// compile with a default beside a reference.
fn remove_unusable_default(schema: &mut Schema) {
    if schema.get("default") == Some(&Value::Null) || schema.get("$ref").is_some() {
        schema.remove("default");
    }
}

/// In Go, an optional field `x` has the method `HasX`, which collides with a field `has_x`. Such a
/// flag exists only because `x` is always sent, so `x` can be required.
fn require_flagged_fields(schema: &mut Schema) {
    let Some(Value::Object(fields)) = schema.get("properties").cloned() else { return };
    for name in fields.keys().filter(|name| fields.contains_key(&format!("has_{name}"))) {
        let required = schema.ensure_object().entry("required").or_insert(json!([]));
        let required = required.as_array_mut().unwrap();
        if !required.contains(&json!(name)) {
            required.push(json!(name));
        }
    }
}

fn rewritten(schema: Value) -> Value {
    let mut schema = schema.try_into().unwrap();
    rewrite(&mut schema);
    schema.to_value()
}

#[test]
fn fields_have_portable_formats_and_defaults() {
    let found = rewritten(json!({ "properties": {
        "tokens": { "items": { "format": "uint64" } },
        "mode": { "$ref": "Mode", "default": "shared" },
        "result": { "default": null },
        "has_result": { "default": false },
    } }));
    let expected = json!({ "additionalProperties": true, "required": ["result"], "properties": {
        "tokens": { "items": { "format": "int64" } },
        "mode": { "$ref": "Mode" },
        "result": {},
        "has_result": { "default": false },
    } });
    assert_eq!(found, expected);
}

#[test]
fn requests_still_reject_unknown_fields() {
    let request = json!({ "additionalProperties": false, "properties": {} });
    assert_eq!(rewritten(request.clone()), request);
}

#[test]
fn constants_become_a_documented_enum() {
    let found = rewritten(json!({ "description": "Mode.", "oneOf": [
        { "const": "a", "description": "A." }, { "const": "b", "description": "B." },
    ] }));
    let text = "Mode.\n\n- `a`: A.\n- `b`: B.";
    assert_eq!(found, json!({ "type": "string", "enum": ["a", "b"], "description": text }));
}

#[test]
fn tagged_variants_become_one_object() {
    let found = rewritten(json!({ "oneOf": [
        { "properties": { "kind": { "const": "a" } } },
        { "properties": { "kind": { "const": "b" }, "of": { "format": "uint32" } } },
    ] }));
    let kind = json!({ "type": "string", "enum": ["a", "b"] });
    assert_eq!(found["properties"], json!({ "kind": kind, "of": { "format": "int64" } }));
    assert_eq!(found["required"], json!(["kind"]));
}

#[test]
#[should_panic(expected = "needs a named type")]
fn unnamed_objects_are_rejected() {
    rewritten(json!({ "properties": { "permits": { "properties": {} } } }));
}
