//! Builds the lock holder's description, which is visible to other clients.

use std::ffi::OsStr;
use std::path::Path;

use lockkeeper::views::Owner;
use lockkeeper_api::{HOLDS_ALL_LABEL, WAITS_FOR_ANY_LABEL};

use super::request::LockRequest;
use crate::output::text;

/// The maximum length, in bytes, that the cluster accepts for a program name or a purpose.
const OWNER_BYTES_MAX: usize = 256;

/// Builds the session's owner description: the supervisor's process ID, the user, the program name
/// and the purpose.
///
/// The command's arguments are omitted because they may contain passwords. Other clients can read
/// the description, and servers store it in their logs and backups.
pub(super) fn owner(LockRequest { holding, set, .. }: &LockRequest) -> Owner {
    let mut owner = Owner::of_this_process();
    owner.pid =
        rustix::process::getppid().map_or(owner.pid, |pid| pid.as_raw_pid().cast_unsigned());
    owner.user = text::user_name(rustix::process::geteuid().as_raw());
    owner.purpose = truncate(&holding.purpose);
    owner.program = match holding.command.first() {
        Some(program) => program_name(program),
        None => "lockkeeper".to_owned(),
    };
    let waits = set.as_ref().filter(|set| set.has_alternatives()).map(|_| WAITS_FOR_ANY_LABEL);
    let holds = set.as_ref().filter(|set| set.needs_all).map(|_| HOLDS_ALL_LABEL);
    owner.labels.extend(waits.or(holds).map(|(key, value)| (key.to_owned(), value.to_owned())));
    owner
}

/// Returns the file name of a program, truncated to the cluster's length limit.
fn program_name(program: &OsStr) -> String {
    truncate(&Path::new(program).file_name().unwrap_or(program).to_string_lossy())
}

/// Truncates descriptive text to the cluster's length limit, so that a job never fails because its
/// description is too long.
pub(crate) fn truncate(text: &str) -> String {
    let whole = text.char_indices().map(|(at, c)| at + c.len_utf8());
    let end = whole.take_while(|end| *end <= OWNER_BYTES_MAX).last().unwrap_or(0);
    text[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_name_omits_the_directory_and_is_truncated_if_too_long() {
        assert_eq!(program_name("/usr/bin/mysqldump".as_ref()), "mysqldump");
        assert_eq!(program_name("..".as_ref()), "..");
        let long = program_name("é".repeat(200).as_ref());
        assert_eq!(long, "é".repeat(128));
    }
}
