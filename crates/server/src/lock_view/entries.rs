//! What ZooKeeper and etcd queues have in common: which entries hold the lock, and the description
//! that Lockkeeper's own backends store in an entry.

use lockkeeper_core::Mode;
use lockkeeper_types::queue_entry::Description;
use lockkeeper_types::views;
use lockkeeper_wire::native as wire;

/// A larger value is not a description.
const DESCRIPTION_BYTES_MAX: usize = 4 << 10;

/// The holders of a lock, which are the first entries of its queue.
#[derive(Clone, Copy, Default)]
pub(crate) struct Holders {
    pub(crate) count: usize,
    shared: usize,
    permit_holders: usize,
    permits: u64,
    /// The smallest and the largest total among the holders of a semaphore.
    totals: Option<(u32, u32)>,
}

impl Holders {
    /// Returns whether the next entry of the queue can hold the lock too.
    pub(crate) fn admits(&self, mode: Mode) -> bool {
        match mode {
            _ if self.count == 0 => true,
            Mode::Exclusive => false,
            Mode::Shared => self.shared == self.count,
            // Only the clients of a Curator semaphore know its number of permits.
            Mode::Permits { take, of } => {
                let total = self.totals.map_or(of, |(smallest, _)| smallest.min(of));
                let fits = total == 0 || self.permits + u64::from(take) <= total.into();
                self.permit_holders == self.count && fits
            }
        }
    }

    pub(crate) fn add(&mut self, mode: Mode) {
        self.count += 1;
        self.shared += usize::from(mode == Mode::Shared);
        if let Mode::Permits { take, of } = mode {
            self.permit_holders += 1;
            self.permits += u64::from(take);
            let (smallest, largest) = self.totals.unwrap_or((of, of));
            self.totals = Some((smallest.min(of), largest.max(of)));
        }
    }

    /// Removes a holder. The modes of the `others` are read only if the totals differ.
    pub(crate) fn remove(&mut self, mode: Mode, others: impl Iterator<Item = Mode>) {
        if self.count == 1 || self.totals.is_some_and(|(smallest, largest)| smallest != largest) {
            *self = Self::default();
            others.for_each(|mode| self.add(mode));
            return;
        }

        self.count -= 1;
        self.shared -= usize::from(mode == Mode::Shared);
        if let Mode::Permits { take, .. } = mode {
            self.permit_holders -= 1;
            self.permits -= u64::from(take);
        }
    }
}

/// Reads the value of an entry that a `zookeeper://` or `etcd://` client created. Returns `None`
/// for the values of other clients.
pub(crate) fn described(value: &[u8]) -> Option<(Mode, wire::Owner)> {
    if value.is_empty() || value.len() > DESCRIPTION_BYTES_MAX {
        return None;
    }
    let description = Description::parse(value)?;
    let mode = match description.mode() {
        views::Mode::Exclusive => Mode::Exclusive,
        views::Mode::Shared => Mode::Shared,
        views::Mode::Permits { take, of } => Mode::Permits { take, of },
    };
    let views::Owner { host, pid, user, program, purpose, .. } = description.into_owner();
    Some((mode, wire::Owner { host, pid, user, program, purpose, labels: Vec::new() }))
}
