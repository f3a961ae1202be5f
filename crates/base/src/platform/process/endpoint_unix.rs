//! A local endpoint on Linux and macOS: a Unix socket, protected by the permissions of its directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};

use crate::platform::fs::{FileId, file_id};

/// Accepts connections from this user's processes on this machine. Dropping it removes its file.
#[derive(Debug)]
pub struct LocalListener {
    listener: UnixListener,
    path: PathBuf,
    socket_file_id: FileId,
}

impl LocalListener {
    /// Listens at `path`, replacing the file of a killed listener. The directory must be private, and the caller must
    /// ensure that no other listener is running.
    pub fn bind(path: &Path) -> io::Result<LocalListener> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(&ShortPath::new(path)?.path)?;
        Ok(LocalListener { listener, path: path.to_owned(), socket_file_id: file_id(path)? })
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
        let (stream, _address) = self.listener.accept().await?;
        Ok(stream)
    }
}

impl Drop for LocalListener {
    fn drop(&mut self) {
        // If the directory was deleted, the path may belong to another listener by now.
        if file_id(&self.path).is_ok_and(|id| id == self.socket_file_id) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Connects to the listener at `path`. Fails with `NotFound` or `ConnectionRefused` if there is none.
pub async fn connect_local(path: &Path) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>> {
    let short = ShortPath::new(path)?;
    UnixStream::connect(&short.path).await
}

/// A short alias for a path, valid until dropped. A socket address holds only 103 bytes on macOS and 107 on Linux.
struct ShortPath {
    path: PathBuf,
    /// On Linux, `path` leads through this directory's entry in `/proc/self/fd`, so the directory must stay open.
    _directory: Option<File>,
    /// The temporary symbolic link that `path` leads through on macOS. Dropping the alias removes it.
    link: Option<PathBuf>,
}

impl ShortPath {
    fn new(path: &Path) -> io::Result<ShortPath> {
        let path = std::path::absolute(path)?;
        let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
        let name = path.file_name().ok_or(ErrorKind::InvalidInput)?;
        if cfg!(target_os = "linux") {
            Self::through_descriptor(directory, name.as_ref())
        } else {
            Self::through_link(directory, name.as_ref())
        }
    }

    fn through_descriptor(directory: &Path, name: &Path) -> io::Result<ShortPath> {
        let directory = File::open(directory)?;
        let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
        Ok(ShortPath { path, _directory: Some(directory), link: None })
    }

    /// Uses /tmp because `TMPDIR` may be long. Its sticky bit keeps other users from replacing the link.
    fn through_link(directory: &Path, name: &Path) -> io::Result<ShortPath> {
        let link = PathBuf::from(format!("/tmp/image-cloud-{:032x}", rand::random::<u128>()));
        std::os::unix::fs::symlink(directory, &link)?;
        Ok(ShortPath { path: link.join(name), _directory: None, link: Some(link) })
    }
}

impl Drop for ShortPath {
    fn drop(&mut self) {
        if let Some(link) = &self.link {
            let _ = fs::remove_file(link);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_bound_through_a_link_outlives_the_link() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("d".repeat(150));
        fs::create_dir(&directory).unwrap();
        let short = || ShortPath::through_link(&directory, Path::new("test.sock")).unwrap();
        let first = short();
        let _listener = UnixListener::bind(&first.path).unwrap();
        let link = first.link.clone().unwrap();
        drop(first);
        assert!(!link.is_symlink());
        UnixStream::connect(&short().path).await.unwrap();
        connect_local(&directory.join("test.sock")).await.unwrap();
    }

    #[tokio::test]
    async fn dropped_listener_keeps_the_socket_of_its_successor() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("test.sock");
        let first = LocalListener::bind(&path).unwrap();
        let _second = LocalListener::bind(&path).unwrap();
        drop(first);
        connect_local(&path).await.unwrap();
    }
}
