//! The states and causes that JSON, metrics and text name with the same word.

/// Defines an enum whose variants are serialized and displayed as fixed words.
macro_rules! words {
    ($(#[$meta:meta])* $name:ident { $($(#[$own:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        pub enum $name {
            $(#[doc = concat!("`", $word, "`.")] #[serde(rename = $word)] $(#[$own])* $variant,)*
        }

        impl $name {
            /// All variants, in order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the word for this variant.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)*
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

words! {
    /// The kind of a problem, most urgent first.
    #[derive(Default)]
    Cause {
        NoQuorum = "no_quorum",
        RestoreGrace = "restore_grace",
        DiskFull = "disk_full",
        WritesStalled = "writes_stalled",
        CertificateExpired = "certificate_expired",
        ServerDown = "server_down",
        ServerUnfit = "server_unfit",
        SlowDisk = "slow_disk",
        ClockSkew = "clock_skew",
        StoreFilling = "store_filling",
        CertificateExpiring = "certificate_expiring",
        NoMemberList = "no_member_list",
        RestoreGap = "restore_gap",
        Deadlock = "deadlock",
        LongHold = "long_hold",
        LongWait = "long_wait",
        Blocked = "blocked",
        NameCollision = "name_collision",
        Interrupted = "interrupted",
        Overdue = "overdue",
        LongRun = "long_run",
        PauseIgnored = "pause_ignored",
        Unrepaired = "unrepaired",
        Unresponsive = "unresponsive",
        Revoked = "revoked",
        /// A later release has reported a cause that this one does not know.
        #[default]
        #[serde(other)]
        Other = "other",
    }
}

impl Cause {
    /// Returns whether the problem requires operator action.
    #[must_use]
    pub const fn needs_action(self) -> bool {
        !matches!(self, Self::Blocked | Self::Unresponsive | Self::Revoked)
    }

    /// Returns whether a server can find the problem. Only a backend lets a client ignore a pause.
    #[must_use]
    pub const fn occurs_on_servers(self) -> bool {
        !matches!(self, Self::PauseIgnored | Self::Other)
    }
}

words! {
    /// The kind of a [`JobProblem`](crate::jobs::JobProblem).
    JobProblemKind {
        Future = "future",
        Unknown = "unknown",
        Interrupted = "interrupted",
        Overdue = "overdue",
        Hung = "hung",
        PauseIgnored = "pause_ignored",
        Unrepaired = "unrepaired",
    }
}

words! {
    /// The stored state of a key or an attempt, in which a failure counts as an interruption.
    RecordState {
        Running = "running",
        Done = "done",
        Interrupted = "interrupted",
        Registered = "registered",
    }
}

words! {
    /// What became of a run or of a scheduled time.
    RunState {
        Completed = "completed",
        Running = "running",
        Failed = "failed",
        Interrupted = "interrupted",
        Due = "due",
        Missed = "missed",
        Unknown = "unknown",
        Marked = "marked",
        Superseded = "superseded",
        Skipped = "skipped",
        Registered = "registered",
    }
}

impl RunState {
    /// Returns whether the work is known not to have completed.
    #[must_use]
    pub const fn needs_repair(self) -> bool {
        matches!(self, Self::Failed | Self::Interrupted | Self::Missed)
    }
}
