//! An interactive shell in a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use nix::pty::{Winsize, openpty};

use crate::home::{Home, LOCKKEEPER, is_alive, wait_for};

/// The byte that Ctrl-C sends.
pub(crate) const INTERRUPT: u8 = 3;
/// The byte that Ctrl-Z sends.
pub(crate) const SUSPEND: u8 = 26;

/// An interactive shell and its controlling terminal. Dropping it terminates the shell and its
/// jobs.
pub(crate) struct Terminal {
    keys: File,
    shell: Child,
    shown: Arc<Mutex<Vec<u8>>>,
}

impl Terminal {
    /// Opens a terminal of the given width in the test directory. `$LOCKKEEPER` is the path of the
    /// binary.
    pub(crate) fn open(home: &Home, columns: u16) -> Self {
        let size = Winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        let pty = openpty(&size, None).expect("a terminal");
        let end = |fd: &OwnedFd| Stdio::from(fd.try_clone().expect("a descriptor"));
        let shell = Command::new("setsid")
            .args(["--ctty", "--wait", "bash", "--norc", "--noprofile", "-i"])
            .current_dir(home.path("."))
            .env("XDG_STATE_HOME", home.path("."))
            .env("HOME", home.path("."))
            .env("LOCKKEEPER_CLIENT_CONFIG", "/dev/null")
            .env("LOCKKEEPER", LOCKKEEPER)
            .env("TERM", "xterm")
            .env("PS1", "$ ")
            .env("HISTFILE", "")
            .env_remove("LOCKKEEPER_URL")
            .stdin(end(&pty.slave))
            .stdout(end(&pty.slave))
            .stderr(end(&pty.slave))
            .spawn()
            .expect("util-linux and bash are installed");
        drop(pty.slave);
        let keys = File::from(pty.master);
        let shown = Arc::new(Mutex::new(Vec::new()));
        let (mut screen, all) = (keys.try_clone().expect("a descriptor"), Arc::clone(&shown));
        std::thread::spawn(move || {
            let mut some = [0; 4096];
            // The read fails after the last process on the terminal exits.
            while let Ok(length @ 1..) = screen.read(&mut some) {
                all.lock().expect("no panic").extend(&some[..length]);
            }
        });
        Self { keys, shell, shown }
    }

    /// Types a line into the terminal.
    pub(crate) fn enter(&mut self, line: &str) {
        writeln!(self.keys, "{line}").expect("the terminal is open");
    }

    pub(crate) fn press(&mut self, key: u8) {
        self.keys.write_all(&[key]).expect("the terminal is open");
    }

    /// Returns all terminal output so far.
    pub(crate) fn shown(&self) -> String {
        String::from_utf8_lossy(&self.shown.lock().expect("no panic")).into_owned()
    }

    /// Waits until the terminal output contains `text`.
    pub(crate) fn wait_for(&self, text: &str) {
        wait_for(&format!("{text:?} on the screen"), || self.shown().contains(text).then_some(()));
    }
}

#[test]
fn background_waiter_does_not_draw_progress_on_the_terminal() {
    let home = Home::new();
    let mut holder = home.start(&[], "until [ -e go ]; do sleep 0.02; done");
    home.wait_for_holder();
    let mut terminal = Terminal::open(&home, 80);
    terminal.enter("$LOCKKEEPER lock x --local -- true &");
    home.wait_for_waiters(1);
    terminal.enter("echo \"it w\"aits");
    terminal.wait_for("it waits");
    assert!(!terminal.shown().contains("queue position 1"), "{}", terminal.shown());
    terminal.enter("fg");
    terminal.wait_for("queue position 1");
    home.touch("go");
    assert_eq!(holder.wait(), Some(0));
}

#[test]
fn ctrl_c_interrupts_a_waiter_immediately() {
    let home = Home::new();
    let mut holder = home.start(&[], "until [ -e go ]; do sleep 0.02; done");
    home.wait_for_holder();
    // The holder is also shown if the terminal reports a width of 0.
    let mut terminal = Terminal::open(&home, 0);
    terminal.enter("$LOCKKEEPER lock x --local -- true; echo \"code $?\"");
    terminal.wait_for("queue position 1");
    terminal.wait_for("held by");
    home.wait_for_waiters(1);
    terminal.press(INTERRUPT);
    terminal.wait_for("interrupted while waiting for x");
    // Bash discards the rest of the line after SIGINT kills a command.
    terminal.enter("echo \"code $?\"");
    terminal.wait_for("code 130");
    assert_eq!(home.who()["waiter_count"], 0);
    home.touch("go");
    assert_eq!(holder.wait(), Some(0));
}

#[test]
fn ctrl_c_stops_the_background_jobs_of_a_script_before_the_release() {
    let home = Home::new();
    let mut terminal = Terminal::open(&home, 80);
    // The worker reports its process ID after the shell has made it ignore SIGINT.
    std::fs::write(home.path("job"), "sh -c 'echo $$ > pid; exec sleep 300' & wait").unwrap();
    terminal.enter("$LOCKKEEPER lock x --local -- sh job");
    let worker = home.wait_for_number("pid");
    terminal.press(INTERRUPT);
    home.wait_until_free();
    assert!(!is_alive(worker), "the worker runs without the lock");
    terminal.enter("echo \"code $?\"");
    terminal.wait_for("code 130");
}

#[test]
fn ctrl_c_stops_a_background_loop_whose_children_do_not_ignore_it() {
    let home = Home::new();
    let mut terminal = Terminal::open(&home, 80);
    let job = "(echo $BASHPID > pid; while :; do sleep 0.2; done) & wait";
    std::fs::write(home.path("job"), job).unwrap();
    terminal.enter("$LOCKKEEPER lock x --local -- bash job");
    let subshell = home.wait_for_number("pid");
    terminal.press(INTERRUPT);
    home.wait_until_free();
    assert!(!is_alive(subshell), "the loop runs without the lock");
}

/// Presses Ctrl-C, which kills the command but makes its child clean up until the file `go` exists.
/// Returns the process IDs of that child and of its background job.
fn interrupt_wrapped_worker(home: &Home, terminal: &mut Terminal) -> [i32; 2] {
    // The trap exits, because it can run before `wait` has started.
    let worker = "trap 'echo $$ > worker; until [ -e go ]; do sleep 0.05; done; : >clean; exit' INT
        sh -c 'echo $$ > pid; exec sleep 300' & wait";
    std::fs::write(home.path("job"), worker).expect("write the script");
    terminal.enter("echo job | $LOCKKEEPER lock x --local -- xargs sh");
    let background = home.wait_for_number("pid");
    terminal.press(INTERRUPT);
    terminal.wait_for("waiting for the processes");
    [home.wait_for_number("worker"), background]
}

#[test]
fn ctrl_c_lets_the_child_of_a_wrapper_clean_up_under_the_lock() {
    let home = Home::new();
    let mut terminal = Terminal::open(&home, 200);
    let processes = interrupt_wrapped_worker(&home, &mut terminal);
    home.wait_for_holder();
    std::fs::write(home.path("go"), "").unwrap();
    home.wait_until_free();
    assert!(home.path("clean").exists());
    assert_eq!(processes.map(is_alive), [false; 2]);
}

#[test]
fn ctrl_c_waits_for_a_foreground_process_that_ignores_it() {
    // The second parent behaves like `system()`, which ignores both signals while its child runs.
    for parent in ["trap '' INT; sh work", "trap '' INT QUIT; env --default-signal sh work"] {
        let home = Home::new();
        let mut terminal = Terminal::open(&home, 200);
        let work = "trap : INT; echo $$ > pid; until [ -e go ]; do sleep 0.05; done; : > clean";
        std::fs::write(home.path("work"), work).unwrap();
        std::fs::write(home.path("job"), format!("{parent}; exit")).unwrap();
        terminal.enter("echo job | $LOCKKEEPER lock x --local -- xargs sh");
        home.wait_for_number("pid");
        terminal.press(INTERRUPT);
        terminal.wait_for("waiting for the processes");
        std::fs::write(home.path("go"), "").unwrap();
        home.wait_until_free();
        assert!(home.path("clean").exists(), "{parent}");
    }
}

#[test]
fn second_ctrl_c_stops_the_child_of_a_wrapper() {
    let home = Home::new();
    let mut terminal = Terminal::open(&home, 200);
    let processes = interrupt_wrapped_worker(&home, &mut terminal);
    terminal.press(INTERRUPT);
    home.wait_until_free();
    assert_eq!(processes.map(is_alive), [false; 2]);
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- terminal output\n{}", self.shown());
        }
        // Remaining jobs receive SIGHUP when the last descriptor is closed.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
