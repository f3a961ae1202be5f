//! A local endpoint on Windows: a named pipe, whose name contains an ID that clients read from a file.
//! `endpoint_unix.rs` documents the interface.
//!
//! Only the pipe's creator and administrators may write to it, and remote clients are rejected. The name is random so
//! that another user cannot create the pipe first.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::windows::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::windows::named_pipe::{ClientOptions, NamedPipeServer, ServerOptions};
use tokio::sync::Mutex;

const FILE_FLAG_DELETE_ON_CLOSE: u32 = 0x0400_0000;
const ERROR_PIPE_BUSY: i32 = 231;

/// A pipe is busy from one client's connection until the listener accepts it.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const MAX_BUSY_RETRIES: u32 = 500;

#[derive(Debug)]
pub struct LocalListener {
    /// The file with the pipe's ID. Windows deletes it when this handle closes, even if the process is killed. That
    /// matters because a stale file would direct clients to a pipe name that another user could claim.
    _id_file: File,
    name: String,
    /// The pipe instance for the next client.
    next: Mutex<NamedPipeServer>,
}

impl LocalListener {
    pub fn bind(path: &Path) -> io::Result<LocalListener> {
        let id = rand::random();
        let name = pipe_name(id);
        let next = Mutex::new(ServerOptions::new().first_pipe_instance(true).create(&name)?);
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut id_file =
            File::options().write(true).create_new(true).custom_flags(FILE_FLAG_DELETE_ON_CLOSE).open(path)?;
        id_file.write_all(&id.to_be_bytes())?;
        Ok(LocalListener { _id_file: id_file, name, next })
    }

    pub async fn accept(&self) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let mut next = self.next.lock().await;
        let connected = next.connect().await;
        // Each instance serves one client, so the next client needs a new one, even if this connection failed.
        let pipe = std::mem::replace(&mut *next, ServerOptions::new().create(&self.name)?);
        connected.map(|()| pipe)
    }
}

pub async fn connect_local(path: &Path) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
    let mut id = [0; 16];
    match File::open(path)?.read_exact(&mut id) {
        // The listener has not written the file yet.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(ErrorKind::ConnectionRefused.into()),
        result => result?,
    }
    let name = pipe_name(u128::from_be_bytes(id));
    for _ in 0..MAX_BUSY_RETRIES {
        match ClientOptions::new().open(&name) {
            Err(error) if error.raw_os_error() == Some(ERROR_PIPE_BUSY) => {}
            result => return result,
        }
        tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
    }
    Err(ErrorKind::TimedOut.into())
}

fn pipe_name(id: u128) -> String {
    format!(r"\\.\pipe\image-cloud-{id:032x}")
}
