//! Receives the notifications that a server sends to systemd.

use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};

use super::{Node, eventually};

/// The socket in a server's `NOTIFY_SOCKET`, and the lines that have arrived on it.
pub struct Notifications {
    lines: Arc<Mutex<Vec<String>>>,
}

impl Notifications {
    /// Makes `node` notify this value from its next start.
    pub fn of(node: &mut Node) -> Self {
        let path = node.dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        node.env.push(("NOTIFY_SOCKET".into(), path.display().to_string()));

        // The server would block once the socket's queue is full.
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let received = lines.clone();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(length) = socket.recv(&mut buffer) {
                received.lock().unwrap().extend(String::from_utf8_lossy(&buffer[..length]).lines().map(str::to_owned));
            }
        });
        Self { lines }
    }

    /// Checks whether `systemctl start` would have returned.
    pub fn is_ready(&self) -> bool {
        self.lines.lock().unwrap().iter().any(|line| line == "READY=1")
    }

    #[track_caller]
    pub fn wait_ready(&self) {
        eventually("READY=1", || self.is_ready().then_some(()));
    }

    /// Waits until `systemctl status` would show `fact`, and returns that status line.
    #[track_caller]
    pub fn wait_status(&self, fact: &str) -> String {
        eventually(&format!("`{fact}` in systemd's status line"), || {
            let lines = self.lines.lock().unwrap();
            lines.iter().rfind(|line| line.starts_with("STATUS=")).filter(|line| line.contains(fact)).cloned()
        })
    }
}
