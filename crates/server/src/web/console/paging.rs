//! Links to the other parts of a page's lists. Each list has its own parameter.

use crate::inspect::Window;
use crate::web::html::{link, number};
use crate::web::{Fields, Request};

/// The parameter with which `lockkeeper ui` passes each word of its `--url` option.
const SERVERS: &str = "servers";

/// The path and the parameters of a page.
pub(super) struct Address {
    path: String,
    pub(super) fields: Fields,
}

/// The position of the shown rows in their list.
#[derive(Default)]
pub(super) struct Pager {
    pub(super) total: usize,
    /// Such as `51–100 of 305`, or empty if all rows are shown.
    pub(super) range: String,
    pub(super) first: Option<String>,
    pub(super) next: Option<String>,
}

impl Address {
    pub(super) fn of(request: &Request) -> Self {
        Self { path: request.path.clone(), fields: Fields::parse(&request.query) }
    }

    pub(super) fn is_refresh(&self) -> bool {
        self.fields.get("live").is_some()
    }

    pub(super) fn servers(&self) -> Vec<String> {
        let words = self.fields.0.iter().filter(|(name, _)| name == SERVERS);
        words.map(|(_, word)| word.clone()).collect()
    }

    /// Links to this page with some parameters changed. An empty value removes a parameter.
    pub(super) fn with(&self, changes: &[(&str, &str)]) -> String {
        let is_kept = |name: &str| {
            !["live", SERVERS].contains(&name) && changes.iter().all(|(it, _)| *it != name)
        };
        let all = self.fields.0.iter().map(|(name, value)| (&**name, &**value));
        let kept: Vec<_> = all.filter(|(name, _)| is_kept(name)).collect();
        link(&self.path, &[&kept, changes].concat())
    }

    /// Describes the `shown` rows of a list whose position is in the parameter `name`.
    pub(super) fn pager(&self, name: &str, window: Window, shown: usize, total: usize) -> Pager {
        let end = window.skip + shown;
        let range = match shown {
            _ if window.skip == 0 && shown >= total => String::new(),
            0 => format!("None of {} on this page", number(total)),
            _ => format!("{}–{} of {}", number(window.skip + 1), number(end), number(total)),
        };
        Pager {
            total,
            range,
            first: (window.skip > 0).then(|| self.with(&[(name, "")])),
            next: (shown > 0 && end < total).then(|| self.with(&[(name, &end.to_string())])),
        }
    }
}
