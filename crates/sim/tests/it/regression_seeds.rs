//! Tests that each seed in `seeds.txt` passes and still reaches its situation.

use std::{env, fs, thread};

use lockkeeper_sim::simulation::{self, Options, Stats};

use crate::passes;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/seeds.txt");

/// The number of simulations that `UPDATE=1` runs to replace one seed.
const SEARCH_MAX: usize = 2_000;

#[test]
fn regression_seeds_pass_and_reach_their_situations() {
    let text = fs::read_to_string(PATH).expect("failed to read seeds.txt");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let entries: Vec<_> = lines
        .map(|line| Entry::parse(line).unwrap_or_else(|| panic!("invalid entry: {line}")))
        .collect();
    assert!(!entries.is_empty(), "seeds.txt has no entries");
    let text = parking_lot::Mutex::new(text.clone());
    thread::scope(|scope| {
        for entry in &entries {
            scope.spawn(|| {
                if let Some(replacement) = entry.check() {
                    let mut text = text.lock();
                    *text = text.replacen(entry.line, &replacement, 1);
                    fs::write(PATH, &*text).expect("failed to write seeds.txt");
                }
            });
        }
    });
}

/// One line of `seeds.txt`.
struct Entry<'a> {
    line: &'a str,
    seed: u64,
    options: Options,
    /// The minimum count of each coverage mark or fault.
    situation: Vec<(&'a str, u64)>,
}

impl<'a> Entry<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let seed = words.next()?.parse().ok()?;
        let options = match words.next()? {
            "default" => Options::default(),
            "etcd" => Options { with_etcd: true, ..Options::default() },
            _ => return None,
        };
        let condition = |word: &'a str| {
            let (name, count) = word.split_once('=')?;
            Some((name, count.parse().ok().filter(|&count| count > 0)?))
        };
        let situation: Vec<_> = words.map(condition).collect::<Option<_>>()?;
        (!situation.is_empty()).then_some(Self { line, seed, options, situation })
    }

    /// Runs the seed. With `UPDATE=1`, returns a new line if the seed misses its situation.
    fn check(&self) -> Option<String> {
        let Self { line, seed, options, situation } = self;
        let stats = passes(*seed, options).stats;
        if self.is_reached(&stats) {
            return None;
        }
        assert!(
            env::var_os("UPDATE").is_some(),
            "`{line}` no longer reaches its situation; rerun with UPDATE=1 to replace it\n{stats}"
        );
        let needs_slow_disks = situation.iter().any(|&(name, _)| name == "slow-disks");
        let found = (0..u64::MAX)
            .filter(|&seed| !needs_slow_disks || simulation::slow_disk_latency(seed).is_some())
            .take(SEARCH_MAX)
            .find(|&seed| self.is_reached(&passes(seed, options).stats))
            .unwrap_or_else(|| panic!("none of {SEARCH_MAX} seeds can replace `{line}`"));
        Some(line.replacen(&seed.to_string(), &found.to_string(), 1))
    }

    fn is_reached(&self, stats: &Stats) -> bool {
        self.situation.iter().all(|&(name, count)| stats.count(name) >= count)
    }
}
