// Shares a folder as an album, takes one photo back, and prints what the recipient can still open.

use std::error::Error;
use std::{env, fs};

use image_cloud::{AlbumEdit, ImageSource, UserSession};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [owner, recipient, folder, photo] = &arguments[..] else {
        return Err("usage: album OWNER RECIPIENT FOLDER PHOTO_TO_REVOKE".into());
    };
    let session = UserSession::connect(owner).await?;

    let mut edit = AlbumEdit::default();
    edit.to = vec![(recipient.clone(), 3)];
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // Sharing saves an encrypted copy beside each original.
        if !entry.file_name().to_string_lossy().starts_with("locked_") {
            edit.add.push(ImageSource::file(entry.path()));
        }
    }
    let outcome = session.edit_album("Holiday", &edit, &|_event| ()).await?;
    for warning in &outcome.warnings {
        eprintln!("warning: {warning}");
    }
    if let Some(failure) = outcome.failures.first() {
        return Err(failure.to_string().into());
    }

    for closed in session.revoke(&[photo], recipient).await?.closed {
        println!("{recipient} can no longer open {}", closed.name);
    }
    for open in session.open_photos(recipient).await? {
        match open.views_left {
            Some(views) => println!("{recipient} can open {} {views} times", open.name),
            None => println!("{recipient} can open {} without a limit", open.name),
        }
    }
    Ok(())
}
