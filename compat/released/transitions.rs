//! Tests that released feature levels and snapshot versions never change. Otherwise, replicas that
//! run different releases would diverge.

use std::process;

use lockkeeper_core::{Command, FeatureLevel, Refusal, Reply, Stamp, StateMachine};

/// A snapshot, a timestamp and an encoded command, followed by the release's reply and snapshot.
/// The results of znode, etcd and Consul transactions have no encoding, so they are `None`.
type Transition<'a> = (&'a [u8], Stamp, &'a [u8], Option<Vec<u8>>, &'a [u8]);

#[test]
fn feature_level_1_and_snapshot_version_5_match_d56ea9f() {
    assert_transitions_match("d56ea9f", 1, 5);
}

#[test]
fn feature_level_2_and_snapshot_version_6_match_9ad02a4() {
    assert_transitions_match("9ad02a4", 2, 6);
}

#[test]
fn feature_level_3_and_snapshot_version_7_match_24d416c() {
    assert_transitions_match("24d416c", 3, 7);
}

#[test]
fn feature_level_4_and_snapshot_version_8_match_a791733() {
    assert_transitions_match("a791733", 4, 8);
}

/// A release cannot decode a command that was added later, so its level must reject that command.
/// All fields of the commands are zero, so a command must check the level before its fields.
#[test]
fn new_command_requires_a_new_feature_level() {
    for (level, command_count) in [(2, 35), (3, 36), (4, 37)] {
        let encoded = |tag: u8| [&[tag][..], &[0; 256]].concat();
        assert!(Command::decode(&encoded(command_count - 1)).is_some());
        let to = FeatureLevel::try_from(level).expect("a supported level");
        let mut state = StateMachine::default();
        state.apply(Stamp(1), &Command::RaiseFeatureLevel { to }, &mut Vec::new());
        // Higher tags need a second byte.
        for bytes in (command_count..128).map(encoded) {
            let Some(command) = Command::decode(&bytes).map(|it| it.command) else { continue };
            assert_eq!(
                state.apply(Stamp(1), &command, &mut Vec::new()),
                Reply::Refused(Refusal::FeatureLevelTooLow),
                "the released level {level} must reject {command:?}; add a feature level"
            );
        }
    }
}

fn assert_transitions_match(release: &str, level: u32, snapshot_version: u8) {
    let path = format!("{}/{release}/transitions.gz", env!("CARGO_MANIFEST_DIR"));
    let gzip = process::Command::new("gzip").args(["-dc", &path]).output().expect("run gzip");
    assert!(gzip.status.success() && !gzip.stdout.is_empty(), "cannot read {path}");
    let mut rest = &gzip.stdout[..];
    let (mut state, mut current) = (StateMachine::default(), &[][..]);
    while !rest.is_empty() {
        let ((before, at, encoded, reply, after), next): (Transition<'_>, _) =
            postcard::take_from_bytes(rest).expect("a valid fixture");
        rest = next;

        // Most transitions continue from the previous one, and loading a snapshot is slow.
        if before != current {
            state = StateMachine::read_snapshot(&mut &before[..]).expect("a valid snapshot");
            assert_eq!((state.feature_level().get(), before[8]), (level, snapshot_version));
            assert_eq!(snapshot(&state), before, "the format has changed; add a snapshot version");
        }
        current = after;

        let command = Command::decode(encoded).expect("a valid command").command;
        let mut encoded_again = Vec::new();
        command.encode(&mut encoded_again);
        assert_eq!(encoded_again, encoded, "the encoding of {command:?} has changed");

        let actual = state.apply(at, &command, &mut Vec::new());
        let actual = (postcard::to_vec(&actual).ok(), snapshot(&state));
        assert_eq!(actual, (reply, after.to_vec()), "{command:?} has changed; add a feature level");
    }
}

fn snapshot(state: &StateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    state.write_snapshot(&mut bytes).unwrap();
    bytes
}
