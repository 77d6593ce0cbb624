//! Interns the field names of the types that derive a conversion to or from a dictionary.
//!
//! `PyO3` releases the GIL while it interns a name for the first time, and a child that was forked
//! at that moment would wait for the name forever. Add every such type here.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

use crate::client::Counters;
use crate::error::{Details, Holder};
use crate::request::{LockOptions, OnceOptions};

/// Converts one value of each type.
pub(crate) fn intern(py: Python<'_>) -> PyResult<()> {
    Counters::default().into_pyobject(py)?;
    Details::forked().into_pyobject(py)?;
    Holder::default().into_pyobject(py)?;

    let options = PyDict::new(py);
    for text in ["name", "key", "purpose"] {
        options.set_item(text, "")?;
    }
    for flag in ["shared", "self_repairing", "change_schedule", "force", "repeat_interrupted"] {
        options.set_item(flag, false)?;
    }
    for optional in [
        "permits",
        "timeout",
        "max_hold",
        "input",
        "every",
        "keep",
        "schedule",
        "tz",
        "start_delay",
    ] {
        options.set_item(optional, py.None())?;
    }
    options.set_item("names", PyList::empty(py))?;
    options.extract::<LockOptions>()?;
    options.extract::<OnceOptions>().map(drop)
}
