//! Names the command that reads a labeled or an encrypted image, for a user who gave it to another command.

use std::path::{Path, PathBuf};

use image_cloud_base::cli::ShellSyntax;
use image_cloud_sharing::batch::is_pipe;

/// Names an input at the start of a message.
pub fn input_name(path: &Path) -> String {
    if path == Path::new("-") { "the image on stdin".to_owned() } else { path.display().to_string() }
}

/// Returns the hint to append to a message about a labeled image.
pub fn labeled_image_hint(path: &Path) -> String {
    let (verb, input) = verb_and_input(path);
    format!("; hint: to see its hidden names, {verb} `client read-label {input}`")
}

/// Returns the hints to append to a message about an encrypted image. There are two, because it takes the cluster key to
/// tell whether the image has recipients.
pub fn encrypted_image_hints(path: &Path, cluster_key: Option<PathBuf>) -> String {
    let (verb, input) = verb_and_input(path);
    let key = cluster_key.and_then(|key| as_argument(&key));
    let key = key.as_deref().unwrap_or("KEY_FILE");
    format!(
        "; hint: to open it and see its quotas, {verb} `client decrypt {input} --cluster-key {key}`\
         ; hint: as its owner or a recipient, {verb} `client view {input}`"
    )
}

/// Returns how to pass the same image to another command. A pipe cannot be read again by its name.
fn verb_and_input(path: &Path) -> (&'static str, String) {
    if is_pipe(path) {
        return ("pipe it to", "-".to_owned());
    }
    ("run", as_argument(path).unwrap_or_else(|| "FILE".to_owned()))
}

/// Quotes a path for the shell. Returns `None` if a hint cannot show it exactly.
pub fn as_argument(path: &Path) -> Option<String> {
    let text = path.to_str()?;
    if text.contains(|character: char| character.is_control() || character == '`') {
        return None;
    }
    let looks_like_option = text.starts_with('-');
    let text = if looks_like_option { format!("./{text}") } else { text.to_owned() };
    Some(ShellSyntax::NATIVE.quote(&text).into_owned())
}
