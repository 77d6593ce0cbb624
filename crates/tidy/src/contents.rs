//! Checks that the site's table of contents and the README link to every page of the manual.

use std::path::Path;

use crate::{files, links};

const SUMMARY: &str = "docs/SUMMARY.md";
const README: &str = "README.md";

pub(crate) fn check(violations: &mut Vec<String>) {
    let summary = files::read(Path::new(SUMMARY));
    let readme = files::read(Path::new(README));
    for page in links::pages().iter().filter(|page| *page != Path::new(SUMMARY)) {
        let page = page.display().to_string();
        let link = page.strip_prefix("docs/").map_or_else(|| format!("../{page}"), str::to_owned);
        if !summary.contains(&format!("]({link})")) {
            violations.push(format!("{SUMMARY}: add {page} to the table of contents"));
        }
        if page != README && !readme.contains(&format!("]({page})")) {
            violations.push(format!("{README}: add {page} to the documentation table"));
        }
    }
}
