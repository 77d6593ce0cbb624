//! Checks the targets and anchors of the manual's relative links.

use std::path::{Path, PathBuf};

use crate::files;

const TOP_LEVEL_PAGES: [&str; 5] =
    ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"];

/// Returns the pages of the manual.
pub(crate) fn pages() -> Vec<PathBuf> {
    let mut pages = files::find(Path::new("docs"), "md");
    pages.extend(TOP_LEVEL_PAGES.map(PathBuf::from));
    pages
}

pub(crate) fn check(violations: &mut Vec<String>) {
    let mut count = 0;
    for page in pages() {
        let text = files::read(&page);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            count += 1;
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                violations.push(format!("{}: broken link: {link}", page.display()));
            }
        }
    }
    if count <= 100 {
        violations.push(format!("docs: found only {count} links; the link scanner may be broken"));
    }
}

fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = files::read(page).to_lowercase();
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|heading| {
        let kept = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
        kept.trim().replace(' ', "-") == anchor
    })
}
