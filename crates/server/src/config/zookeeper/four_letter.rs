//! The names of the four-letter commands, and the setting that enables them.

/// The enabled four-letter commands. Other commands get ZooKeeper's whitelist error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whitelist {
    /// All commands are enabled.
    All,
    /// Only the listed commands are enabled.
    Only(Vec<String>),
}

impl Default for Whitelist {
    fn default() -> Self {
        Self::Only(vec!["srvr".to_owned()])
    }
}

impl Whitelist {
    /// Parses a comma-separated list of commands, or `*`.
    ///
    /// # Errors
    ///
    /// Returns a message that names the unknown command and lists the known ones.
    pub fn parse(text: &str) -> Result<Self, String> {
        let commands: Vec<String> = text
            .split(',')
            .map(|command| command.trim().to_owned())
            .filter(|it| !it.is_empty())
            .collect();
        if commands.iter().any(|command| command == "*") {
            return Ok(Self::All);
        }
        match commands.iter().find(|command| FourLetterCommand::by_name(command).is_none()) {
            None => Ok(Self::Only(commands)),
            Some(command) => {
                let names: Vec<&str> =
                    FourLetterCommand::ALL.iter().map(|(_, name)| *name).collect();
                let names = names.join(", ");
                Err(format!(
                    "unknown four-letter command {command:?}; use \"*\" for all, or any of {names}"
                ))
            }
        }
    }

    pub(crate) fn has(&self, command: FourLetterCommand, reads_only: bool) -> bool {
        match self {
            Self::All => true,
            Self::Only(commands) => {
                // Read-only clients use `isro` to find a server that has a quorum.
                command == FourLetterCommand::Isro && reads_only
                    || commands.iter().any(|it| it == command.name())
            }
        }
    }
}

/// Declares the four-letter commands and their names.
macro_rules! commands {
    ($($command:ident = $name:literal,)*) => {
        /// A four-letter command.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum FourLetterCommand { $($command,)* }

        impl FourLetterCommand {
            pub(crate) const ALL: &[(Self, &str)] = &[$((Self::$command, $name),)*];
        }
    };
}

commands! {
    Conf = "conf", Cons = "cons", Crst = "crst", Dirs = "dirs", Dump = "dump", Envi = "envi",
    Gtmk = "gtmk", Hash = "hash", Isro = "isro", Mntr = "mntr", Ruok = "ruok", Srst = "srst",
    Srvr = "srvr", Stat = "stat", Stmk = "stmk", Wchc = "wchc", Wchp = "wchp", Wchs = "wchs",
}

impl FourLetterCommand {
    /// Parses a connection's first four bytes as a command. Returns `None` if they are not one.
    pub(crate) fn of(first: [u8; 4]) -> Option<Self> {
        std::str::from_utf8(&first).ok().and_then(Self::by_name)
    }

    fn by_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| *known == name).map(|(command, _)| *command)
    }

    pub(crate) fn name(self) -> &'static str {
        Self::ALL.iter().find(|(command, _)| *command == self).map_or("", |(_, name)| name)
    }

    /// Whether the command scans all connections, sessions, watches or files.
    pub(crate) fn scans(self) -> bool {
        matches!(
            self,
            Self::Stat
                | Self::Cons
                | Self::Crst
                | Self::Conf
                | Self::Dirs
                | Self::Dump
                | Self::Mntr
                | Self::Wchs
                | Self::Wchc
                | Self::Wchp
        )
    }

    /// Whether the command works without a quorum.
    pub(crate) fn needs_no_majority(self) -> bool {
        matches!(self, Self::Ruok | Self::Envi | Self::Gtmk | Self::Stmk | Self::Isro)
    }
}
