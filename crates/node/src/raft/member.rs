//! A member of the cluster: id, peer address, client addresses by protocol, and whether it votes.
//!
//! Raft's membership entries have all of it, so that it changes in the same entry as the members.
//! openraft keeps ids and votes itself, and a [`MemberRecord`] for the rest. In the log, in
//! snapshots and in peers' messages that is one text: `host:port` for peers, and after a semicolon
//! ZooKeeper's [`Listing`], if there is one.

use std::fmt;

use lockkeeper_core::{Listed, Listing};

use crate::NodeId;
use crate::raft::Membership;

/// A current or future member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMember {
    /// Its id.
    pub id: NodeId,
    /// `host:port` of its peer listener; empty if it has none.
    pub peer_address: String,
    /// Where clients reach it.
    pub clients: ClientAddresses,
    /// Whether it votes.
    pub role: Role,
}

/// Whether a member votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It votes, and counts for a quorum.
    Voter,
    /// It follows without a vote.
    Learner,
}

/// A member's addresses for clients, by protocol: one field for each protocol whose clients ask for
/// the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientAddresses {
    /// What ZooKeeper's clients are shown of it; `None`: no listing was ever set.
    pub zookeeper: Option<Listing>,
}

impl ClusterMember {
    /// Whether it votes.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.role == Role::Voter
    }

    /// As core lists it.
    #[must_use]
    pub fn listed(&self) -> Listed<'_> {
        Listed {
            id: self.id,
            peer_address: &self.peer_address,
            listing: self.clients.zookeeper.as_ref(),
            is_voter: self.is_voter(),
        }
    }

    pub(crate) fn record(&self) -> MemberRecord {
        let (peer_address, clients) = (self.peer_address.clone(), self.clients.clone());
        MemberRecord { peer_address, note: Note::Clients(clients) }
    }
}

/// What Raft's membership entries say of a member, besides its id and vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemberRecord {
    /// `host:port` of its peer listener; empty if it has none.
    pub(crate) peer_address: String,
    note: Note,
}

/// The text after the semicolon.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Note {
    Clients(ClientAddresses),
    /// The member is being removed. Earlier releases ignore the word.
    Removed,
    /// The member is to get its vote once it has caught up.
    Expected,
    /// Written by a later release, and kept as it is.
    Unknown(String),
}

const EXPECTED: &str = "expected";
const REMOVED: &str = "removed";

impl MemberRecord {
    /// A member without addresses for clients.
    pub(crate) fn at(peer_address: impl Into<String>) -> Self {
        let note = Note::Clients(ClientAddresses::default());
        Self { peer_address: peer_address.into(), note }
    }

    /// Reads the text that its `Display` writes. Any text is written again as it was.
    pub(crate) fn parse(text: &str) -> Self {
        let Some((peer_address, note)) = text.split_once(';') else { return Self::at(text) };
        let listing = Listing::parse(note).filter(|listing| listing.to_string() == note);
        let note = match listing {
            Some(listing) => Note::Clients(ClientAddresses { zookeeper: Some(listing) }),
            None if note == REMOVED => Note::Removed,
            None if note == EXPECTED => Note::Expected,
            None => Note::Unknown(note.to_owned()),
        };
        Self { peer_address: peer_address.to_owned(), note }
    }

    /// What ZooKeeper's clients are shown of it.
    pub(crate) fn listing(&self) -> Option<&Listing> {
        match &self.note {
            Note::Clients(clients) => clients.zookeeper.as_ref(),
            Note::Removed | Note::Expected | Note::Unknown(_) => None,
        }
    }

    /// The same member with another listing.
    pub(crate) fn with_listing(&self, listing: Option<Listing>) -> Self {
        let note = Note::Clients(ClientAddresses { zookeeper: listing });
        Self { peer_address: self.peer_address.clone(), note }
    }

    /// The same member with another peer address.
    pub(crate) fn moved_to(&self, peer_address: impl Into<String>) -> Self {
        Self::at(peer_address).with_listing(self.listing().cloned())
    }

    /// The member marked as removed: this entry informs it before it gets no more entries.
    pub(crate) fn removed(&self) -> Self {
        Self { peer_address: self.peer_address.clone(), note: Note::Removed }
    }

    /// A learner that is to get its vote once it has caught up.
    pub(crate) fn expected_at(peer_address: String) -> Self {
        Self { peer_address, note: Note::Expected }
    }

    /// Whether the member was added so.
    pub(crate) fn is_expected(&self) -> bool {
        self.note == Note::Expected
    }

    /// Whether the member is marked as removed.
    pub(crate) fn is_removed(&self) -> bool {
        self.note == Note::Removed
    }
}

impl Default for MemberRecord {
    /// A member without any address.
    fn default() -> Self {
        Self::at(String::new())
    }
}

impl fmt::Display for MemberRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.peer_address)?;
        match &self.note {
            Note::Clients(ClientAddresses { zookeeper: None }) => Ok(()),
            Note::Clients(ClientAddresses { zookeeper: Some(listing) }) => write!(f, ";{listing}"),
            Note::Removed => write!(f, ";{REMOVED}"),
            Note::Expected => write!(f, ";{EXPECTED}"),
            Note::Unknown(note) => write!(f, ";{note}"),
        }
    }
}

/// All members, in order of id. Within a change, those after it.
pub(crate) fn members(membership: &Membership) -> Vec<ClusterMember> {
    let voters = membership.get_joint_config().last();
    let member = |(&id, record): (&NodeId, &MemberRecord)| {
        let is_voter = voters.is_some_and(|voters| voters.contains(&id));
        ClusterMember {
            id,
            peer_address: record.peer_address.clone(),
            clients: ClientAddresses { zookeeper: record.listing().cloned() },
            role: if is_voter { Role::Voter } else { Role::Learner },
        }
    };
    membership.nodes().filter(|(_, record)| !record.is_removed()).map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_read_from_the_text_of_earlier_releases_and_written_the_same() {
        let listing = Listing { election_port: 3888, client: "[::1]:2181".to_owned() };
        let listed = MemberRecord::at("a:2888").with_listing(Some(listing.clone()));
        assert_eq!(listed.to_string(), "a:2888;3888;[::1]:2181");
        assert_eq!(listed.removed().to_string(), "a:2888;removed");
        assert_eq!(listed.moved_to("b:2888").to_string(), "b:2888;3888;[::1]:2181");
        let texts = [
            ("a:2888;3888;[::1]:2181", "a:2888", Some(&listing)),
            ("[::1]:2888", "[::1]:2888", None),
            ("", "", None),
            ("a:2888;removed", "a:2888", None),
            ("a:2888;expected", "a:2888", None),
            ("a:2888;", "a:2888", None),
            ("a:2888;03888;b:1", "a:2888", None),
            ("a:2888;a word of a later release", "a:2888", None),
        ];
        for (text, peer_address, listing) in texts {
            let record = MemberRecord::parse(text);
            assert_eq!(
                (&*record.peer_address, record.listing()),
                (peer_address, listing),
                "{text}"
            );
            assert_eq!(record.to_string(), text);
            assert_eq!(record.is_removed(), text.ends_with(";removed"));
        }
    }
}
