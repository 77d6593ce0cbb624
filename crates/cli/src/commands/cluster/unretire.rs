//! The `cluster unretire` command, which undoes `cluster restore --retire` on one old server.

use std::path::Path;

use lockkeeper_node::{Environment, unretire};

use crate::output;
use crate::output::exit::{Failure, Reason};

pub(super) fn run(directory: &Path) -> Result<u8, Failure> {
    let ignored = unretire(directory, &*Environment::system().disk)?;
    if ignored.is_empty() {
        let what = format!("the server in {} is not retired", directory.display());
        return Err(Failure::new(Reason::Usage, what).advise("Nothing was changed."));
    }
    for successor in ignored {
        output::line(format!("the server can start again, and ignores cluster {successor}"))?;
    }
    Ok(0)
}
