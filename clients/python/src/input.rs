//! Converts the input of a run-once job to a JSON value, without a detour through text.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyFloat, PyInt, PyList, PyString};
use serde_json::{Map, Number, Value};

/// Converts a value that `lockkeeper._json` has validated, and whose depth it has limited.
pub(crate) fn to_json(value: &Bound<'_, PyAny>) -> PyResult<Value> {
    if value.is_none() {
        Ok(Value::Null)
    } else if let Ok(flag) = value.cast::<PyBool>() {
        Ok(Value::Bool(flag.is_true()))
    } else if let Ok(text) = value.cast::<PyString>() {
        Ok(Value::String(text.to_cow()?.into_owned()))
    } else if value.is_instance_of::<PyInt>() {
        value.extract::<i64>().map(Value::from).or_else(|_| value.extract::<u64>().map(Value::from))
    } else if let Ok(float) = value.cast::<PyFloat>() {
        Number::from_f64(float.value()).map(Value::Number).ok_or_else(invalid)
    } else if let Ok(items) = value.cast::<PyList>() {
        items.iter().map(|item| to_json(&item)).collect()
    } else if let Ok(members) = value.cast::<PyDict>() {
        let members = members.iter().map(|(name, value)| Ok((name.extract()?, to_json(&value)?)));
        members.collect::<PyResult<Map<_, _>>>().map(Value::Object)
    } else {
        Err(invalid())
    }
}

fn invalid() -> PyErr {
    PyValueError::new_err("the input is not a JSON value")
}
