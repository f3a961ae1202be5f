//! Opens a sealed image by spending a view, either online or from a lease.

use std::path::{Path, PathBuf};

use image_cloud_base::id::{ImageId, NodeId, RequestId};
use image_cloud_base::identity::{Released, UserSecret};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::rights::{ImageAction, Right};
use image_cloud_base::protocol::sharing::RightsAnswer;
use image_cloud_base::protocol::user::Date;
use image_cloud_base::time::unix_millis;
use image_cloud_image::{Format, safe_file_name};

use super::output_file::{Draft, Existing, Sink, SinkError, is_directory};
use super::{PeopleError, Person, SealedFile};
use crate::api::{ClientError, Cluster, Signer, fresh_id};
use crate::keystore::{Identity, JournalEntry, LeaseStore};

/// The outcome of a view request.
pub enum ViewAnswer {
    /// The key was released.
    Released(RightsAnswer, Released),
    /// The cluster denied the view. The error gives the reason.
    Denied(ClientError),
}

/// Requests and spends a view. Also returns the nodes that were tried, ending with the one that responded.
///
/// The view may have been spent even if this fails. Retry with the same ID to avoid being charged again.
pub async fn ask<'a>(
    cluster: &Cluster,
    reader: &Signer,
    secrets: impl Iterator<Item = &'a UserSecret>,
    file: &SealedFile,
    id: RequestId,
) -> (Vec<Option<NodeId>>, Result<ViewAnswer, PeopleError>) {
    let (asked, result) = cluster.act_traced(reader, id, &file.request(ImageAction::View)).await;
    let answered = match result {
        Ok(answer) => match file.released(reader, secrets, id, &answer) {
            Some(released) => Ok(ViewAnswer::Released(answer, released)),
            None => Err(PeopleError::NoKeyInAnswer),
        },
        Err(error) if matches!(error.refusal(), Some(ProblemCode::Denied | ProblemCode::WrongCluster)) => {
            Ok(ViewAnswer::Denied(error))
        }
        Err(error) => Err(error.into()),
    };
    (asked, answered)
}

/// An unsealed image. Until [`close`](Opened::close) is called, reopening it replays the same request and does not
/// spend another view.
pub struct Opened {
    /// The exact bytes of the original.
    pub original: Vec<u8>,
    /// The key, media type and name of the original.
    pub released: Released,
    /// The recipient's remaining right, or `None` for the owner, whose views are not counted.
    pub right: Option<Right>,
    entry: JournalEntry,
}

impl Opened {
    /// The ID of the view request.
    pub fn id(&self) -> RequestId {
        self.entry.id
    }

    /// Completes the view. Call this once the image has been saved or displayed. Opening it again then spends another
    /// view.
    pub fn close(self) -> Result<(), PeopleError> {
        Ok(self.entry.close()?)
    }
}

/// The result of opening an image and saving it.
pub struct Viewed {
    /// Where the image was written.
    pub place: Sink,
    /// The image size in bytes.
    pub bytes: usize,
    /// The recipient's remaining right, or `None` for the owner, whose views are not counted.
    pub right: Option<Right>,
}

/// The result of opening an image with a leased view and saving it.
pub struct ViewedOffline {
    /// Where the image was written.
    pub place: Sink,
    /// The image size in bytes.
    pub bytes: usize,
    /// The number of leased views remaining.
    pub left: u64,
}

impl Person {
    /// Spends a view and unseals the image.
    ///
    /// # Errors
    /// Returns [`PeopleError::Denied`] if the user has no right to view it.
    pub async fn open_picture(&self, file: &SealedFile) -> Result<Opened, PeopleError> {
        self.open_picture_as(file, fresh_id()).await
    }

    /// Like [`open_picture`](Self::open_picture), with a caller-supplied request ID for idempotent retries. A pending
    /// request for the image is resumed with its original ID. [`Opened::id`] returns the ID that was used.
    pub async fn open_picture_as(&self, file: &SealedFile, id: RequestId) -> Result<Opened, PeopleError> {
        let denied = |why: String| PeopleError::Denied { why, cover: Ok(None) };
        let belongs_to = file.header.public.cluster_id;
        if belongs_to != self.signer().cluster {
            return Err(denied(format!("the image belongs to cluster {belongs_to}, not to this one")));
        }
        let entry = JournalEntry::take(&self.identity, file.image, ImageAction::View, id)?;
        // Retain the journal entry on error: the request may have committed with its response lost, and if the file is
        // corrupt, an intact copy can be opened without another view. A denial closes the entry because no key was
        // released.
        let (_, answered) = ask(&self.cluster, self.signer(), self.identity.secrets(), file, entry.id).await;
        match answered? {
            ViewAnswer::Released(answer, released) => {
                Ok(Opened { original: file.open(&released)?, released, right: answer.right, entry })
            }
            ViewAnswer::Denied(error) => {
                entry.close()?;
                Err(denied(error.to_string()))
            }
        }
    }

    /// Whether a view may have been spent without the image being displayed. If so, reopening it is free.
    pub fn has_unseen(&self, image: ImageId) -> Result<bool, PeopleError> {
        Ok(JournalEntry::is_view_open(&self.identity, image)?)
    }

    /// Records that an opened image was displayed or saved. Opening it again spends another view.
    pub fn mark_seen(&self, image: ImageId) -> Result<(), PeopleError> {
        if self.has_unseen(image)? {
            JournalEntry::take(&self.identity, image, ImageAction::View, fresh_id())?.close()?;
        }
        Ok(())
    }

    /// Spends a view and saves the image. If access is denied, saves the Access Denied image instead.
    ///
    /// # Errors
    /// Returns [`PeopleError::Denied`], with the path of the saved cover, if access is denied.
    pub async fn view(&self, place: Prepared<'_>) -> Result<Viewed, PeopleError> {
        let Prepared { output, file, draft } = place;
        let opened = match self.open_picture(file).await {
            Err(PeopleError::Denied { why, .. }) => {
                return Err(PeopleError::Denied { why, cover: output.write_cover(&file.bytes) });
            }
            opened => opened?,
        };
        let written = output.write(draft, &opened.original, &opened.released, &file.bytes);
        let place = written.map_err(PeopleError::NotKept)?;
        let viewed = Viewed { place, bytes: opened.original.len(), right: opened.right };
        opened.close()?;
        Ok(viewed)
    }
}

/// Opens and saves an image using a leased view, without contacting the cluster.
pub fn view_offline(identity: &Identity, place: Prepared<'_>) -> Result<ViewedOffline, PeopleError> {
    let Prepared { output, file, draft } = place;
    // Publish the file before spending the view, so that a full disk or missing hard link support does not cost a view.
    let mut written = None;
    let use_it = |released: &Released| {
        let original = file.open(released)?;
        let place = output.write(draft, &original, released, &file.bytes)?;
        written = Some(place.clone());
        Ok::<_, PeopleError>((place, original.len()))
    };
    let spent = LeaseStore::of(identity)?.spend(file.image, Date(unix_millis()), use_it);
    let ((place, bytes), left) = spent.inspect_err(|_| written.iter().for_each(Sink::take_back))?;
    Ok(ViewedOffline { place, bytes, left })
}

/// How the output file is named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Naming {
    /// The path given by the user.
    Chosen,
    /// The default name with the original's extension.
    Default,
    /// The original file name.
    Original,
}

/// The destination of an opened image. The original name and extension are unknown until the image is unsealed.
pub struct Output {
    /// For [`Naming::Original`], the default name in the target directory.
    place: PathBuf,
    naming: Naming,
    existing: Existing,
    /// The path of the sealed input file.
    locked_at: PathBuf,
}

/// An integrity-checked sealed image and an open destination, both prepared before a view is spent.
pub struct Prepared<'a> {
    output: Output,
    file: &'a SealedFile,
    draft: Draft,
}

impl Output {
    /// The default output file name, without extension.
    const DEFAULT_STEM: &str = "viewable_image";

    /// Creates an output for `named`, which is either a file or a directory in which to use the default name. Defaults
    /// to the current directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(named: Option<&Path>, existing: Existing, locked_at: &Path) -> Result<Output, SinkError> {
        let (place, naming) = match named {
            None => (PathBuf::from(Output::DEFAULT_STEM), Naming::Default),
            Some(directory) if is_directory(directory)? => (directory.join(Output::DEFAULT_STEM), Naming::Default),
            Some(file) => (file.to_owned(), Naming::Chosen),
        };
        Ok(Output { place, naming, existing, locked_at: locked_at.to_owned() })
    }

    /// Creates an output that uses the original file name in `directory`.
    pub fn under_its_name(directory: &Path, existing: Existing, locked_at: &Path) -> Output {
        let place = directory.join(Output::DEFAULT_STEM);
        Output { place, naming: Naming::Original, existing, locked_at: locked_at.to_owned() }
    }

    /// Runs the checks that could otherwise fail after a view is spent.
    ///
    /// # Errors
    /// Fails if the sealed image is corrupt or the destination is not writable.
    pub fn prepare(self, file: &SealedFile) -> Result<Prepared<'_>, PeopleError> {
        file.check()?;
        self.check(&file.bytes)?;
        let draft = self.draft()?;
        Ok(Prepared { output: self, file, draft })
    }

    fn path(&self, extension: &str) -> PathBuf {
        if self.naming == Naming::Chosen { self.place.clone() } else { self.place.with_extension(extension) }
    }

    /// Checks for conflicting files. The original's format is not known yet, so all extensions are checked.
    fn check(&self, locked: &[u8]) -> Result<(), SinkError> {
        let mut extensions = Format::ALL.iter().flat_map(|format| format.extensions());
        extensions.try_for_each(|extension| self.sink(extension, locked).map(|_| ()))
    }

    fn draft(&self) -> Result<Draft, SinkError> {
        Sink::check(&self.path("part"), self.existing)?.open()
    }

    fn sink(&self, extension: &str, locked: &[u8]) -> Result<Sink, SinkError> {
        let path = self.path(extension);
        // Overwrite a cover that an earlier denial left under the default name, but never the sealed input.
        let is_cover = self.naming != Naming::Chosen && std::fs::read(&path).is_ok_and(|there| there == locked);
        if is_cover && !self.is_locked_picture(&path) {
            return Sink::check_picture(&path, Existing::Replace);
        }
        if self.naming != Naming::Chosen {
            return Ok(Sink::by_default(path, self.existing));
        }
        Sink::check_picture(&path, self.existing)
    }

    fn is_locked_picture(&self, path: &Path) -> bool {
        self.locked_at.canonicalize().ok() == path.canonicalize().ok()
    }

    fn write(&self, draft: Draft, original: &[u8], released: &Released, locked: &[u8]) -> Result<Sink, SinkError> {
        let sink = if self.naming == Naming::Original {
            let path = self.place.with_file_name(safe_file_name(&released.name, original));
            // Never overwrite the sealed input, even with `--force`.
            let existing = if self.is_locked_picture(&path) { Existing::Refuse } else { self.existing };
            Sink::by_default(path, existing)
        } else {
            self.sink(Format::of(original).map_or("bin", |format| format.extension(&released.name)), locked)?
        };
        draft.publish(original, &sink)
    }

    /// Saves the Access Denied image (the sealed file itself) as a `.png`. Skipped for stdout and pipes, where it could
    /// be mistaken for the original, and for original-name outputs, because the name is unknown.
    fn write_cover(&self, locked: &[u8]) -> Result<Option<String>, SinkError> {
        if self.naming == Naming::Original {
            return Ok(None);
        }
        let named = self.path("png");
        if Sink::check(&named, Existing::Replace)?.file().is_none() {
            return Ok(None);
        }
        let path = named.with_extension("png");
        if std::fs::read(&path).is_ok_and(|there| there == locked) {
            // The file is a cover from an earlier denial, or the sealed input itself.
            return Ok(None);
        }
        // An existing file may be a previously opened image. `--force` allows overwriting it with the original, but not
        // with the cover.
        Ok(Some(Sink::Numbered(path).write(locked)?.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COVER: &[u8] = b"cover";

    #[test]
    fn an_existing_file_is_noticed_before_a_view_is_spent_and_a_cover_is_a_png() {
        let directory = tempfile::tempdir().unwrap();
        let output = |name: &str, existing| Output {
            place: directory.path().join(name),
            naming: Naming::Chosen,
            existing,
            locked_at: directory.path().join("locked.png"),
        };
        std::fs::write(directory.path().join("cat.jpg"), "mine").unwrap();
        assert!(output("cat.jpg", Existing::Refuse).check(COVER).is_err());
        assert!(output("cat.jpg", Existing::Replace).check(COVER).is_ok());
        assert!(output("no/such/cat.jpg", Existing::Refuse).draft().is_err());

        let fresh = output("dog.jpg", Existing::Refuse);
        let draft = fresh.draft().unwrap();
        let released =
            Released { data_key: [0; 32], media_type: "image/jpeg".to_owned(), name: "../holiday.jpg".to_owned() };
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "the draft is there");
        fresh.write(draft, b"dog", &released, COVER).unwrap();
        fresh.write_cover(COVER).unwrap();
        assert_eq!(std::fs::read(directory.path().join("dog.jpg")).unwrap(), b"dog");
        assert_eq!(std::fs::read(directory.path().join("dog.png")).unwrap(), b"cover");
        let opened_before = output("dog.png", Existing::Replace);
        std::fs::write(directory.path().join("dog.png"), "the original").unwrap();
        let cover = opened_before.write_cover(COVER).unwrap().expect("it gets the next number");
        assert!(cover.ends_with("dog-2.png") && std::fs::read(&cover).unwrap() == COVER, "{cover}");
        assert_eq!(std::fs::read(directory.path().join("dog.png")).unwrap(), b"the original");
        std::fs::remove_file(cover).unwrap();
        let by_default = Output { naming: Naming::Default, ..output("cat", Existing::Refuse) };
        std::fs::remove_file(directory.path().join("cat.jpg")).unwrap();
        std::fs::write(directory.path().join("cat.png"), "cover").unwrap();
        assert!(by_default.check(COVER).is_ok(), "the cover that an earlier refusal has left is replaced");
        std::fs::write(directory.path().join("cat.png"), "mine").unwrap();
        assert!(by_default.check(COVER).is_ok(), "the picture gets the next number");
        let by_name = Output::under_its_name(directory.path(), Existing::Refuse, &directory.path().join("locked.png"));
        for name in ["holiday.jpg", "holiday-2.jpg"] {
            let place = by_name.write(by_name.draft().unwrap(), b"\xff\xd8\xff", &released, COVER).unwrap();
            assert_eq!(place.file(), Some(directory.path().join(name).as_path()));
            std::fs::read(directory.path().join(name)).unwrap();
        }
        drop(output("cow.jpg", Existing::Refuse).draft().unwrap());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 5, "an unfinished draft is deleted");
    }
}
