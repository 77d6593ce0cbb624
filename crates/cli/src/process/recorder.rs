//! Forwards a command's output as it arrives, and records the last part of that output.
//!
//! Clients with only read permission can see the recorded output, so the credentials that the
//! command receives in `LOCKKEEPER_URL` are masked in it.
//!
//! The order of writes to two pipes is unknown. If stdout and stderr lead to the same file or pipe,
//! as with `2>&1`, the command therefore gets one pipe for both.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::thread;

use lockkeeper::views::Output;
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::pipe::{PipeFlags, pipe_with};
use tokio::sync::oneshot;

use super::relay;

/// The maximum number of bytes retained from stdout and stderr together. The most recent bytes are
/// retained.
const RECORD_BYTES_MAX: usize = 32 << 10;

/// The notice that precedes the recorded stderr if either stream was truncated.
pub(crate) const TRUNCATION_NOTICE: &[u8] = b"lockkeeper: only the end of the output was kept\n";

/// The notice that ends the recorded stderr if both streams were recorded as stdout.
pub(crate) const MERGED_NOTICE: &[u8] = b"lockkeeper: the stored stdout includes stderr\n";

/// The recorded stderr of a run whose output was not recorded.
pub(crate) const NOT_STORED_NOTICE: &[u8] = b"lockkeeper: the output was not stored\n";

/// The size of the read buffer, in bytes.
const CHUNK_BYTES: usize = 64 << 10;

/// The maximum number of bytes to read from a pipe after the command has exited. The limit is large
/// enough to drain the pipe's buffer. Without it, a daemon that keeps writing would prevent the
/// recording from finishing.
const DRAIN_BYTES_MAX: usize = 1 << 20;

/// Captures and forwards a command's stdout and stderr.
pub(crate) struct Recorder {
    result: Stream,
    /// `None` if stderr shares the pipe of stdout.
    errors: Option<Stream>,
}

struct Stream {
    /// The write end of the pipe, which is passed to the command.
    end: OwnedFd,
    /// A file descriptor that is closed to notify the forwarding thread that the command has
    /// exited.
    running: OwnedFd,
    kept: Arc<Mutex<Tail>>,
    /// Receives the result of forwarding once the stream has been read completely.
    finished: oneshot::Receiver<io::Result<()>>,
}

/// The most recent bytes of a stream.
#[derive(Clone, Default)]
struct Tail {
    bytes: VecDeque<u8>,
    is_truncated: bool,
    /// The texts to mask. None of them is empty.
    secrets: Arc<[String]>,
}

impl Tail {
    fn add(&mut self, chunk: &[u8]) {
        // A secret may span two chunks. Mask it before truncating, which could split it.
        let before = self.bytes.len();
        self.bytes.extend(chunk);
        for secret in self.secrets.iter().map(String::as_bytes) {
            let mut rest = &mut self.bytes.make_contiguous()[before.saturating_sub(secret.len())..];
            while let Some(at) = rest.windows(secret.len()).position(|it| it == secret) {
                rest = &mut rest[at..];
                rest[..secret.len()].fill(b'*');
                rest = &mut rest[secret.len()..];
            }
        }
        self.drop_first(self.bytes.len().saturating_sub(RECORD_BYTES_MAX));
    }

    fn drop_first(&mut self, count: usize) {
        self.bytes.drain(..count);
        self.is_truncated |= count > 0;
    }

    /// Returns the retained bytes. If the stream was truncated, the incomplete first line is
    /// dropped, unless it is the only line.
    fn into_lines(self) -> Vec<u8> {
        let mut bytes = Vec::from(self.bytes);
        if self.is_truncated
            && let Some(end) = bytes.iter().position(|byte| *byte == b'\n')
            && end + 1 < bytes.len()
        {
            bytes.drain(..=end);
        }
        bytes
    }
}

impl Recorder {
    /// Starts the threads that forward the command's output to this process's stdout and stderr.
    /// `secrets` are masked in the recorded output, but not in the forwarded output.
    pub(crate) fn start(secrets: Vec<String>) -> io::Result<Self> {
        let tail = Tail { secrets: secrets.into(), ..Tail::default() };
        let result = Stream::to(io::stdout(), tail.clone())?;
        // A terminal has both streams by default, so its user has not asked to merge them.
        let is_merged = has_one_destination() && !io::stdout().is_terminal();
        let errors = (!is_merged).then(|| Stream::to(io::stderr(), tail)).transpose()?;
        Ok(Self { result, errors })
    }

    /// Returns the stdout and stderr handles for the command.
    pub(crate) fn ends(&self) -> io::Result<[Stdio; 2]> {
        let errors = self.errors.as_ref().unwrap_or(&self.result);
        Ok([self.result.end.try_clone()?.into(), errors.end.try_clone()?.into()])
    }

    /// Returns the recorded output once all of it has been forwarded. Call this after the command
    /// has exited. Returns early if `is_cancelled` completes, because a stalled reader can block
    /// forwarding.
    ///
    /// The second value is an error if forwarding failed, for example because a disk is full.
    pub(crate) async fn finish(
        self,
        is_cancelled: impl Future<Output = ()>,
    ) -> (Output, io::Result<()>) {
        let Self { result, errors } = self;
        let kept = (Arc::clone(&result.kept), errors.as_ref().map(|it| Arc::clone(&it.kept)));
        let finish = async {
            let forwarded = result.end().await;
            let Some(errors) = errors else { return forwarded };
            errors.end().await.and(forwarded)
        };
        let forwarded = tokio::select! {
            forwarded = finish => forwarded,
            () = is_cancelled => Ok(()),
        };
        let result = kept.0.lock().clone();
        let errors = kept.1.map(|kept| kept.lock().clone()).unwrap_or_else(|| {
            let notice = if result.bytes.is_empty() { &[] } else { MERGED_NOTICE };
            Tail { bytes: notice.to_vec().into(), ..Tail::default() }
        });
        (fit_to_limit(result, errors), forwarded)
    }
}

/// Returns whether this process's stdout and stderr lead to the same file, pipe or terminal.
/// `/dev/null` does not count, because it has no order to keep.
pub(crate) fn has_one_destination() -> bool {
    let (Ok(out), Ok(errors)) = (fstat(io::stdout()), fstat(io::stderr())) else { return false };
    let is_device = FileType::from_raw_mode(out.st_mode) == FileType::CharacterDevice;
    (out.st_dev, out.st_ino) == (errors.st_dev, errors.st_ino)
        && (!is_device || io::stdout().is_terminal())
}

/// Truncates stdout and stderr so that together they fit the size limit. The longer stream is
/// truncated first. If anything was removed, a notice is added at the start of stderr.
fn fit_to_limit(mut result: Tail, mut errors: Tail) -> Output {
    let len = result.bytes.len() + errors.bytes.len();
    if !result.is_truncated && !errors.is_truncated && len <= RECORD_BYTES_MAX {
        return Output { result: result.into_lines(), errors: errors.into_lines() };
    }
    let surplus = (len + TRUNCATION_NOTICE.len()).saturating_sub(RECORD_BYTES_MAX);
    let of_longer = surplus.min(result.bytes.len().abs_diff(errors.bytes.len()));
    let of_each = (surplus - of_longer).div_ceil(2);
    let (longer, shorter) = match result.bytes.len() >= errors.bytes.len() {
        true => (&mut result, &mut errors),
        false => (&mut errors, &mut result),
    };
    longer.drop_first(of_longer + of_each);
    shorter.drop_first(of_each);
    Output {
        result: result.into_lines(),
        errors: [TRUNCATION_NOTICE, &errors.into_lines()].concat(),
    }
}

impl Stream {
    fn to(mut out: impl Write + AsFd + Send + 'static, tail: Tail) -> io::Result<Self> {
        let (from, end) = pipe_with(PipeFlags::CLOEXEC)?;
        let (has_ended, running) = pipe_with(PipeFlags::CLOEXEC)?;
        let kept = Arc::new(Mutex::new(tail));
        let (finish, finished) = oneshot::channel();
        let keep = Arc::clone(&kept);
        thread::Builder::new().name("output".to_owned()).spawn(move || {
            let _ = finish.send(forward(from, &has_ended, &mut out, &keep));
        })?;
        Ok(Self { end, running, kept, finished })
    }

    async fn end(self) -> io::Result<()> {
        let Self { end, running, finished, .. } = self;
        // Close the pipe first, so that only background processes count as its writers.
        drop(end);
        drop(running);
        finished.await.unwrap_or(Ok(()))
    }
}

/// Forwards and records a stream until it ends or the output pipe is closed. If the output pipe is
/// closed, the command receives SIGPIPE, just as it would if it wrote to that pipe directly. After
/// any other write error, reading continues, so that a full disk does not interrupt the command.
fn forward(
    from: OwnedFd,
    has_ended: &OwnedFd,
    out: &mut (impl Write + AsFd),
    kept: &Mutex<Tail>,
) -> io::Result<()> {
    let mut written = Ok(());
    let mut from = std::fs::File::from(from);
    let (mut chunk, mut left) = (vec![0; CHUNK_BYTES], DRAIN_BYTES_MAX);
    loop {
        let (has_bytes, is_over) = {
            let mut polled = [
                PollFd::new(&from, PollFlags::IN),
                PollFd::from_borrowed_fd(has_ended.as_fd(), PollFlags::IN),
            ];
            match poll(&mut polled, None) {
                Err(rustix::io::Errno::INTR) => continue,
                polled => polled?,
            };
            (!polled[0].revents().is_empty(), !polled[1].revents().is_empty())
        };
        if !has_bytes || left == 0 {
            // A background process still has the pipe open. If no relay can be started, that
            // process receives SIGPIPE at its next write.
            let _ = out.as_fd().try_clone_to_owned().and_then(|to| relay::start(from.into(), to));
            return written;
        }
        let len = from.read(&mut chunk)?;
        if len == 0 {
            return written;
        }
        if is_over {
            left = left.saturating_sub(len);
        }
        kept.lock().add(&chunk[..len]);
        if written.is_ok() {
            written = out.write_all(&chunk[..len]).and_then(|()| out.flush());
        }
        if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_stdout_and_stderr_are_truncated_to_a_combined_size_limit() {
        let capacity = RECORD_BYTES_MAX - TRUNCATION_NOTICE.len();
        for (result, errors, kept) in [
            (10, 20, (10, 20)),
            (RECORD_BYTES_MAX, 0, (RECORD_BYTES_MAX, 0)),
            (RECORD_BYTES_MAX, 5, (capacity - 5, 5)),
            (7, RECORD_BYTES_MAX, (7, capacity - 7)),
            (RECORD_BYTES_MAX + 1, 0, (capacity, 0)),
            (RECORD_BYTES_MAX, RECORD_BYTES_MAX, (capacity / 2, capacity / 2)),
        ] {
            let bytes = |len: usize| (0..len).map(|at| b'a' + (at % 26) as u8).collect::<Vec<_>>();
            let [written, failed] = [bytes(result), bytes(errors)];
            let output = fit_to_limit(keep(&written), keep(&failed));
            let is_truncated = result + errors > RECORD_BYTES_MAX;
            let errors = output.errors.strip_prefix(TRUNCATION_NOTICE).unwrap_or(&output.errors);
            assert_eq!(output.errors.starts_with(TRUNCATION_NOTICE), is_truncated);
            assert_eq!((output.result.len(), errors.len()), kept);
            assert!(written.ends_with(&output.result) && failed.ends_with(errors));
        }
    }

    #[test]
    fn truncated_output_starts_at_a_line_boundary() {
        let numbers: String = (1..=20_000).map(|number| format!("{number}\n")).collect();
        let output = fit_to_limit(keep(numbers.as_bytes()), Tail::default());
        let kept = String::from_utf8(output.result).expect("digits");
        let first = kept.lines().next().expect("a line");
        assert_eq!(first.len(), 5, "{first}");
        assert!(numbers.ends_with(&format!("\n{kept}")));
    }

    #[test]
    fn secret_is_masked_across_chunks_and_before_truncation() {
        let masking = || Tail { secrets: ["lk1_secret".to_owned()].into(), ..Tail::default() };
        for size in 1..30 {
            let mut tail = masking();
            b"a=lk1_secret b=lk1_secret@".chunks(size).for_each(|chunk| tail.add(chunk));
            assert_eq!(tail.into_lines(), b"a=********** b=**********@");
        }
        let mut tail = masking();
        tail.add(&[&b"lk1_secret"[..], &vec![b'.'; RECORD_BYTES_MAX - 6]].concat());
        assert!(tail.into_lines().starts_with(b"******."));
    }

    fn keep(bytes: &[u8]) -> Tail {
        let mut kept = Tail::default();
        kept.add(bytes);
        kept
    }
}
