//! Records the commands in a release's `core` tests, with their effects at that release's feature
//! level. `add-transitions.sh` adds this module to a copy of the released crate.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;

use crate::{Command, FeatureLevel, Stamp, StateMachine};

/// Larger snapshots and commands are not recorded, to keep the fixture small.
const BYTES_MAX: usize = 4096;
/// A test's first commands are all recorded. Later ones are recorded only if they are a new kind.
const ALWAYS_RECORDED: usize = 60;
const EXAMINED_MAX: usize = 20_000;

#[derive(Default)]
struct Recorder {
    examined: usize,
    kinds: BTreeSet<BTreeSet<String>>,
}

thread_local! {
    static RECORDER: RefCell<Recorder> = RefCell::default();
}

pub(crate) fn record(state: &StateMachine, at: Stamp, command: &Command<'_>) {
    // The borrow fails for the commands that the recorder itself applies.
    RECORDER.with(|recorder| recorder.try_borrow_mut().ok()?.record(state, at, command));
}

impl Recorder {
    fn record(&mut self, state: &StateMachine, at: Stamp, command: &Command<'_>) -> Option<()> {
        self.examined += 1;
        let mut encoded = Vec::new();
        command.encode(&mut encoded);
        if self.examined > EXAMINED_MAX || encoded.len() > BYTES_MAX {
            return None;
        }
        Command::decode(&encoded)?;
        let Some(original) = snapshot(state) else {
            // Abandon a test whose state stays large, because its snapshots are slow.
            self.examined += 10;
            return None;
        };
        let mut state = StateMachine::read_snapshot(&mut &original[..]).ok()?;
        let raise = Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED };
        state.apply(Stamp(0), &raise, &mut Vec::new());
        let before = snapshot(&state)?;
        let mut events = Vec::new();
        let reply = state.apply(at, command, &mut events);
        let is_new = self.kinds.insert(type_names(&format!("{command:?} {reply:?} {events:?}")));
        if is_new || self.examined <= ALWAYS_RECORDED {
            let reply = postcard::to_vec(&reply).ok();
            let transition = (before, at, encoded, reply, snapshot(&state)?);
            append(&postcard::to_vec(&transition).unwrap());
        }
        Some(())
    }
}

fn snapshot(state: &StateMachine) -> Option<Vec<u8>> {
    let mut buffer = [0; BYTES_MAX];
    let mut rest = &mut buffer[..];
    state.write_snapshot(&mut rest).ok()?;
    let length = BYTES_MAX - rest.len();
    Some(buffer[..length].to_vec())
}

fn type_names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_alphabetic());
    words.filter(|word| word.starts_with(char::is_uppercase)).map(str::to_owned).collect()
}

fn append(bytes: &[u8]) {
    let path = std::env::var("TRANSITIONS").unwrap();
    File::options().create(true).append(true).open(path).unwrap().write_all(bytes).unwrap();
}
