//! Finds the `crate::` and `super::` paths in formatted Rust source. The scan is textual, so it
//! does not follow re-exports or aliases.

/// Returns the paths that the source of `module` uses, relative to the crate root. Skips comment
/// lines and the inline `tests` module.
pub(crate) fn of(text: &str, module: &str) -> Vec<String> {
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = lines.collect::<Vec<_>>().join("\n");
    let mut paths = Vec::new();
    for (at, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..at].ends_with(is_identifier) && !code[..at].ends_with("::") {
            expand(&code[at..], module.split("::").collect(), &mut paths);
        }
    }
    paths
}

/// Adds each path of the use tree at the start of `code` to `paths`, and returns the remainder.
fn expand<'a>(code: &'a str, mut prefix: Vec<&'a str>, paths: &mut Vec<String>) -> &'a str {
    let mut rest = code.trim_start();
    if rest.starts_with('{') {
        while let Some(item) = rest.strip_prefix(['{', ',']) {
            rest = expand(item, prefix.clone(), paths).trim_start_matches(|c| c != ',' && c != '}');
        }
        return rest.strip_prefix('}').unwrap_or(rest);
    }
    let (name, rest) = rest.split_at(rest.find(|c| !is_identifier(c)).unwrap_or(rest.len()));
    match name {
        "crate" => prefix.clear(),
        "super" => _ = prefix.pop(),
        "self" | "" => {}
        _ => prefix.push(name),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return expand(rest, prefix, paths);
    }
    paths.push(prefix.join("::"));
    rest
}

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_relative_paths_are_resolved() {
        let text = "use crate::{a::{self, B as C},\n d::*};\nfn f() { super::super::e::g(); }";
        assert_eq!(of(text, "x::y::z"), ["a", "a::B", "d", "x::e::g"]);
    }

    #[test]
    fn only_comments_and_inline_tests_are_skipped() {
        let text = "#[cfg(test)]\nmod x;\n// crate::a\nuse crate::b;\nmod tests {\nuse crate::c;}";
        assert_eq!(of(text, "m"), ["b"]);
    }
}
