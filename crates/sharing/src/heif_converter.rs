//! Converts HEIC and AVIF files with an installed program, so that the build needs no video codec.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Once;
use std::time::Duration;
use std::{env, io, thread};

use data_encoding::HEXLOWER;
use image_cloud_base::config::secrets::random_bytes;
use image_cloud_base::platform::fs::{create_new_private_directory, remove_dir_all};
use image_cloud_base::platform::process::threads::explain_limit;
use image_cloud_base::time::now;
use image_cloud_image::HeifFile;
use thiserror::Error;

use super::batch::read_first_bytes;

/// A 200-megapixel photo takes about 20 s.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const DIRECTORY_PREFIX: &str = "image-cloud-heif-";
const DIRECTORY_ID_BYTES: usize = 12;
const INPUT_FILE: &str = "input.heic";
const LOCK_FILE: &str = "lock";

const JPEG_QUALITY: &str = "95";

const MAX_OUTPUT_BYTES: u64 = 1 << 30;
const MAX_LOG_BYTES: u64 = 4 << 10;
const MAX_REASON_CHARS: usize = 160;

/// The reason a file was not converted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(super) enum ConversionError {
    #[error("no converter is installed")]
    NotInstalled,
    #[error("conversion failed: {0}")]
    Failed(String),
}

impl From<io::Error> for ConversionError {
    fn from(error: io::Error) -> Self {
        ConversionError::Failed(error.to_string())
    }
}

/// Converts the primary image to a JPEG, or to a PNG if it has transparency. The result may still have metadata.
pub(super) fn convert(heif: &HeifFile<'_>) -> Result<Vec<u8>, ConversionError> {
    let (format, output_name) = if heif.has_alpha() { ("png", "output.png") } else { ("jpeg", "output.jpg") };
    // libheif 1.18 renamed `heif-convert` to `heif-dec`.
    let libheif_programs = ["heif-dec", "heif-convert"];
    let arguments = ["-q", JPEG_QUALITY, INPUT_FILE, output_name];
    // libheif's programs would convert every image in the file, so give them only the primary one.
    let primary_image = heif.isolate_primary_image();
    match run_first_installed(&libheif_programs, &arguments, &primary_image, output_name, CONVERSION_TIMEOUT) {
        // Fall back to `sips`, which comes with macOS.
        Err(ConversionError::NotInstalled) => {
            let arguments = ["-s", "format", format, INPUT_FILE, "--out", output_name];
            run_first_installed(&["sips"], &arguments, heif.bytes(), output_name, CONVERSION_TIMEOUT)
        }
        result => result,
    }
}

/// Runs the first installed program in a private directory, where [`INPUT_FILE`] holds `input`. Returns the contents
/// of the file `output_name`, which the program must write there.
fn run_first_installed(
    programs: &[&str],
    arguments: &[&str],
    input: &[u8],
    output_name: &str,
    timeout: Duration,
) -> Result<Vec<u8>, ConversionError> {
    let directory = TemporaryDirectory::create()?;
    fs::write(directory.path.join(INPUT_FILE), input)?;
    let log_path = directory.path.join("stderr");
    for program in programs {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(&directory.path);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log_path)?);
        match command.spawn().map_err(explain_limit) {
            Ok(child) => return wait_for_output(child, program, &directory.path.join(output_name), &log_path, timeout),
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error.into()),
        }
    }
    Err(ConversionError::NotInstalled)
}

/// Waits for a converter and reads its output. If the converter fails, the error quotes the last line of its log.
fn wait_for_output(
    child: Child,
    program: &str,
    output_path: &Path,
    log_path: &Path,
    timeout: Duration,
) -> Result<Vec<u8>, ConversionError> {
    let Some(status) = wait_or_kill(child, timeout)? else {
        return Err(ConversionError::Failed(format!("{program} timed out after {} s", timeout.as_secs())));
    };
    if let Ok(converted) = read_first_bytes(output_path, MAX_OUTPUT_BYTES)
        && status.success()
    {
        return Ok(converted);
    }
    let stderr = read_first_bytes(log_path, MAX_LOG_BYTES)?;
    let reason = last_line(&stderr).unwrap_or_else(|| status.to_string());
    Err(ConversionError::Failed(format!("{program} reported \"{reason}\"")))
}

/// Returns `None` if the process was killed because it did not exit within `timeout`.
fn wait_or_kill(mut child: Child, timeout: Duration) -> io::Result<Option<ExitStatus>> {
    let start = now();
    while now().since(start) < timeout {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(None)
}

/// Returns the last line of a log, made safe for a terminal.
fn last_line(log: &[u8]) -> Option<String> {
    let log = String::from_utf8_lossy(log);
    let line = log.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    let printable_ascii = line.chars().filter(|character| matches!(character, ' '..='~'));
    Some(printable_ascii.take(MAX_REASON_CHARS).collect())
}

/// A directory that only this user can access. It is deleted on drop. If the process is killed, the next process that
/// converts a file deletes it.
struct TemporaryDirectory {
    path: PathBuf,
    /// The locked file that marks the directory as in use. `None` if locking failed.
    lock: Option<File>,
}

impl TemporaryDirectory {
    fn create() -> io::Result<TemporaryDirectory> {
        static CLEANUP: Once = Once::new();
        CLEANUP.call_once(|| remove_abandoned_directories(&env::temp_dir()));

        let id = random_bytes::<DIRECTORY_ID_BYTES>().map_err(io::Error::other)?;
        let suffix = HEXLOWER.encode(&id);
        let path = env::temp_dir().join(format!("{DIRECTORY_PREFIX}{suffix}"));
        let creation_error = |error: io::Error| io::Error::other(format!("cannot create {}: {error}", path.display()));
        create_new_private_directory(&path).map_err(creation_error)?;

        let lock_file = match File::create_new(path.join(LOCK_FILE)) {
            Ok(file) => file,
            Err(error) => {
                let _ = fs::remove_dir(&path);
                return Err(creation_error(error));
            }
        };
        // Continue without a lock where locks are unsupported. Another process must get the lock before it deletes
        // the directory as abandoned, and it cannot get the lock either.
        let is_locked = lock_file.lock().is_ok();
        Ok(TemporaryDirectory { path, lock: is_locked.then_some(lock_file) })
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        // Close the lock file before deleting its directory.
        drop(self.lock.take());
        let _ = remove_dir_all(&self.path);
    }
}

/// Deletes the photos that killed processes left in `parent`.
fn remove_abandoned_directories(parent: &Path) {
    let Ok(entries) = parent.read_dir() else { return };
    for entry in entries.flatten() {
        if is_temporary_directory_name(&entry.file_name().to_string_lossy())
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
            && is_abandoned(&entry.path())
        {
            let _ = remove_dir_all(&entry.path());
        }
    }
}

fn is_temporary_directory_name(name: &str) -> bool {
    let Some(suffix) = name.strip_prefix(DIRECTORY_PREFIX) else { return false };
    HEXLOWER.decode(suffix.as_bytes()).is_ok_and(|id| id.len() == DIRECTORY_ID_BYTES)
}

/// Whether a temporary directory holds files that no running process uses.
fn is_abandoned(directory: &Path) -> bool {
    let lock_path = directory.join(LOCK_FILE);
    let Ok(entries) = directory.read_dir() else { return false };
    let has_other_files = entries.flatten().any(|entry| entry.path() != lock_path);
    if !has_other_files {
        // Another process may have just created the directory, and be about to lock it.
        return false;
    }
    if !lock_path.exists() {
        // The lock file is created before any other file. If it is missing, a deletion was interrupted halfway.
        return true;
    }
    // If the lock is free, the process that held it is done with the directory.
    lock_path.is_file() && File::open(&lock_path).is_ok_and(|file| file.try_lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_script(script: &str, timeout: Duration) -> Result<String, ConversionError> {
        let output =
            run_first_installed(&["image-cloud-missing-converter", "sh"], &["-c", script], b"photo\n", "out", timeout)?;
        Ok(String::from_utf8(output).unwrap())
    }

    #[test]
    #[cfg_attr(windows, ignore = "needs sh")]
    fn converter_runs_in_a_private_directory_that_is_deleted() {
        let output = run_script("{ cat input.heic; pwd; ls -ld .; } >out", CONVERSION_TIMEOUT).unwrap();
        let [input, directory, listing] = output.lines().collect::<Vec<_>>()[..] else { panic!("{output}") };
        assert_eq!(input, "photo");
        assert!(listing.starts_with("drwx------"), "{listing}");
        assert!(!Path::new(directory).exists());
    }

    #[test]
    fn only_abandoned_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let create = |id: &str, files: &[&str]| {
            let directory = parent.path().join(format!("{DIRECTORY_PREFIX}{id:0>24}"));
            fs::create_dir(&directory).unwrap();
            files.iter().for_each(|file| fs::write(directory.join(file), "").unwrap());
            directory
        };
        let (abandoned, partly_deleted) = (create("a", &[INPUT_FILE, LOCK_FILE]), create("b", &["output.jpg"]));
        let (in_use, not_yet_locked) = (create("c", &[INPUT_FILE, LOCK_FILE]), create("d", &[LOCK_FILE]));
        let (new, foreign) = (create("e", &[]), create("samples", &[INPUT_FILE]));
        let lock = File::open(in_use.join(LOCK_FILE)).unwrap();
        lock.lock().unwrap();
        remove_abandoned_directories(parent.path());
        assert_eq!([abandoned, partly_deleted].map(|directory| directory.exists()), [false; 2]);
        assert_eq!([in_use, not_yet_locked, new, foreign].map(|directory| directory.exists()), [true; 4]);
    }

    #[test]
    #[cfg_attr(windows, ignore = "needs sh")]
    fn converter_failures_are_reported() {
        let failure = |reason: &str| Err(ConversionError::Failed(reason.to_owned()));
        let script = r"echo partial >out; printf 'first\nno \033codec\n' >&2; exit 1";
        assert_eq!(run_script(script, CONVERSION_TIMEOUT), failure("sh reported \"no codec\""));
        assert_eq!(run_script("true", CONVERSION_TIMEOUT), failure("sh reported \"exit status: 0\""));
        assert_eq!(run_script("exec sleep 600", Duration::from_millis(20)), failure("sh timed out after 0 s"));
        let missing = run_first_installed(&["image-cloud-missing-converter"], &[], b"", "out", CONVERSION_TIMEOUT);
        assert_eq!(missing, Err(ConversionError::NotInstalled));
    }
}
