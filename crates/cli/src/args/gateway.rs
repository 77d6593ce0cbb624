//! Arguments of `gateway`.

use std::path::PathBuf;

use clap::Args;

#[derive(Args, Debug)]
pub(crate) struct Gateway {
    /// An etcd://, zookeeper:// or consul:// URL [default: as for --url]
    #[arg(value_name = "URL")]
    pub(crate) backend: Option<String>,

    /// The Unix socket to create. Every process that can open it uses the backend's credentials
    #[arg(long, value_name = "PATH")]
    pub(crate) socket: PathBuf,

    /// Let the socket's group connect, as well as its owner
    #[arg(long)]
    pub(crate) allow_group: bool,

    /// Stop when standard input closes, instead of on a signal, and remove the socket's directory
    #[arg(long, hide = true)]
    pub(crate) child: bool,
}
