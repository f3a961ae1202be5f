//! Words errors and warnings for someone who has only the gallery. No message has a command, an option or an ID.

use image_cloud_protocol::id::UserId;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::{ShareError, ShareWarning, SharingError};

pub const UNNAMED_PHOTO: &str = "Unnamed photo";

const HINT_SEPARATOR: &str = "; hint: ";

/// The number of hexadecimal digits in the ID of an image, a user or a cluster.
const ID_DIGITS: usize = 64;

pub fn describe_error(error: &ShareError) -> String {
    let message = match error {
        ShareError::Sharing(error) | ShareError::LinkStorage(error) => return describe_sharing_error(error),
        ShareError::NotOffered { source, .. } => return describe_sharing_error(source),
        ShareError::OwnerAsRecipient => "you can always open your own photos; hint: enter someone else's name",
        ShareError::LocationNotRemoved { .. } => {
            "cannot remove this photo's location; hint: export it as a JPEG, or choose to send the location"
        }
        ShareError::Unreadable { .. } | ShareError::Changed { .. } | ShareError::EncryptedFileMissing { .. } => {
            "its encrypted file is missing or damaged; hint: add the original photo again"
        }
        ShareError::NoSuchAlbum { .. } | ShareError::NotInAlbum { .. } => {
            "the album has changed meanwhile; hint: reload the page"
        }
        ShareError::RecordNotStored(_) => {
            "the access has ended, but your other computers may not know that yet; hint: reload the page later"
        }
        other => return plain(&other.to_string()),
    };
    message.to_owned()
}

fn describe_sharing_error(error: &SharingError) -> String {
    match error {
        SharingError::NoSuchUser { name } if name.parse::<UserId>().is_ok() => {
            "this link or user no longer exists; hint: reload the page".to_owned()
        }
        SharingError::NoSuchUser { name } => {
            format!("there is no user called {name}; hint: check the spelling, or send a link")
        }
        SharingError::NoReader(message) if !plain(message).contains(HINT_SEPARATOR) => {
            format!("{}; hint: check the spelling, or send a link", plain(message))
        }
        SharingError::Call(call) => match call.problem_code() {
            Some(ProblemCode::OutcomeUnknown) | None => {
                "the server did not respond; hint: check your connection, then try again".to_owned()
            }
            Some(code) if code.is_retryable() => "the server is unavailable; hint: try again in a moment".to_owned(),
            Some(_) => plain(&call.reason()),
        },
        SharingError::NoSuchLetter { .. } => "this request or offer has ended; hint: reload the page".to_owned(),
        other => plain(&other.to_string()),
    }
}

/// Returns `None` for a warning that the page shows in another way, or that needs no reaction.
pub fn describe_warning(warning: &ShareWarning) -> Option<String> {
    let count_photos = |count: &usize| pluralize(*count as u64, "photo", "photos");
    Some(match warning {
        ShareWarning::Withheld(_) | ShareWarning::AlbumDiffered { .. } => return None,
        ShareWarning::NotStored { .. } => {
            "the server did not store every photo, so keep this gallery running until they are downloaded".to_owned()
        }
        ShareWarning::LinkNotPublic => "this link works only on the computer that runs the server; hint: ask its \
                                        administrator to set a public address for links"
            .to_owned(),
        ShareWarning::DirectShareKept { user, images } => format!(
            "{user} can still open {} that you also shared outside this album; hint: you can end that under People",
            count_photos(images)
        ),
        ShareWarning::OtherLinkOpen { name, images, .. } => format!(
            "another link for {name} still opens {} of this album; hint: you can withdraw it under People",
            count_photos(images)
        ),
        ShareWarning::LinkListNotUpdated { .. } => {
            "the removed photos no longer open, but a link still shows their names".to_owned()
        }
        other => plain(&other.to_string()),
    })
}

/// Drops the hints of a message that need a terminal, and its IDs.
pub fn plain(message: &str) -> String {
    let mut parts = message.split(HINT_SEPARATOR);
    let cause = parts.next().unwrap_or_default();
    let hints = parts.filter(|hint| !hint.contains('`') && !hint.contains(" --"));
    let kept: Vec<&str> = std::iter::once(cause).chain(hints).collect();
    without_ids(&kept.join(HINT_SEPARATOR))
}

fn without_ids(text: &str) -> String {
    let digit_runs = text.split(|character: char| !character.is_ascii_hexdigit());
    let mut result = text.to_owned();
    for id in digit_runs.filter(|run| run.len() == ID_DIGITS) {
        result = result.replace(id, "(unnamed)");
    }
    result
}

#[cfg(test)]
mod tests {
    use std::io;

    use image_cloud_client::api::ClientError;
    use image_cloud_image::ImageFileFormat;
    use image_cloud_protocol::id::ImageId;
    use image_cloud_sharing::photos::RecordWarning;

    use super::*;

    #[test]
    fn no_message_has_a_command_an_option_or_an_id() {
        let id = || ImageId([0xab; 32]).to_string();
        let errors = [
            SharingError::NoSuchUser { name: "bbo".into() }.into(),
            SharingError::NoSuchLetter { number: 7 }.into(),
            SharingError::NotTheOwner.into(),
            SharingError::LongLink.into(),
            ClientError::NoCoordinator.into(),
            ShareError::OwnerAsRecipient,
            ShareError::TooManyRecipients,
            ShareError::Unreadable { path: id().into(), source: io::ErrorKind::NotFound.into() },
            ShareError::LocationNotRemoved { format: ImageFileFormat::Png },
            ShareError::NotInAlbum { selector: id(), album: "Trip".into() },
            ShareError::RecipientGone { user: id(), album: "Trip".into() },
            ShareError::NotOffered { file: "a".into(), retry: "client".into(), source: SharingError::NoKeys.into() },
            ShareError::RecordNotStored(ClientError::NoNodes.into()),
            SharingError::NoSuchUser { name: id() }.into(),
        ];
        let warnings = [
            ShareWarning::LinkNotPublic,
            ShareWarning::NotStored { image: id(), reason: ClientError::NoNodes.to_string() },
            ShareWarning::DirectShareKept { user: "bob".into(), images: 2 },
            ShareWarning::OtherLinkOpen { name: "Oma".into(), link: 7, images: 1 },
            ShareWarning::AlbumIncomplete { reason: errors[10].to_string() },
            RecordWarning::ClosedAgain { names: [id()].into() }.into(),
            RecordWarning::NotExchanged { reason: ClientError::NoCoordinator.to_string() }.into(),
        ];
        for message in errors.iter().map(describe_error).chain(warnings.iter().filter_map(describe_warning)) {
            let has_jargon = ["`", "--", "client ", "abababab"].iter().any(|jargon| message.contains(jargon));
            assert!(!has_jargon && message.len() > 20, "{message}");
        }
    }

    #[test]
    fn names_and_useful_hints_stay() {
        let message = "0123456789abcdef0123456789abcdef.jpg is truncated; hint: copy it again";
        assert_eq!(plain(&format!("{message}; hint: or pass --original")), message);
    }
}
