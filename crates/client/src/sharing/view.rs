//! Opens a locked picture for a user who has the right to: with a view that the cluster counts, or with a leased one.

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

/// The cluster's answer to a request for a view.
pub enum ViewAnswer {
    /// The key was released.
    Released(RightsAnswer, Released),
    /// The user has no right to the picture, for the reason that the cluster gives.
    Denied(ClientError),
}

/// Asks for a view, and spends it if the user has one. Also returns the nodes that were asked, the one that answered last.
///
/// After an error, the view may have been spent all the same. To ask for this view again, use the same id: it costs nothing more.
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

/// An opened picture. Until [`close`](Opened::close) is called, opening it again repeats the same request, and costs no further view.
pub struct Opened {
    /// The original, byte for byte.
    pub original: Vec<u8>,
    /// The key, media type and name of the original.
    pub released: Released,
    /// What the reader has left; none for the owner, whose views are not counted.
    pub right: Option<Right>,
    entry: JournalEntry,
}

impl Opened {
    /// The id of the request that opened the picture.
    pub fn id(&self) -> RequestId {
        self.entry.id
    }

    /// Call this when the picture has been written or shown: only then is its view spent for good, and the next opening costs another one.
    ///
    /// # Errors
    /// The system refuses.
    pub fn close(self) -> Result<(), PeopleError> {
        Ok(self.entry.close()?)
    }
}

/// A picture that was opened and written.
pub struct Viewed {
    /// Where the picture was written.
    pub place: Sink,
    /// The size of the picture in bytes.
    pub bytes: usize,
    /// What the reader has left; none for the owner, whose views are not counted.
    pub right: Option<Right>,
}

/// A picture that was opened with a leased view, and written.
pub struct ViewedOffline {
    /// Where the picture was written.
    pub place: Sink,
    /// The size of the picture in bytes.
    pub bytes: usize,
    /// How many leased views are left.
    pub left: u64,
}

impl Person {
    /// Spends a view, and opens the picture.
    ///
    /// # Errors
    /// [`PeopleError::Denied`] without a right to it, or another [`PeopleError`].
    pub async fn open_picture(&self, file: &SealedFile) -> Result<Opened, PeopleError> {
        self.open_picture_as(file, fresh_id()).await
    }

    /// Like [`open_picture`](Self::open_picture), but the caller chooses the request id, and can repeat the request with it. If an earlier
    /// request for this picture has no answer yet, that one continues with its own id. [`Opened::id`] tells which id was used.
    ///
    /// # Errors
    /// As [`open_picture`](Self::open_picture).
    pub async fn open_picture_as(&self, file: &SealedFile, id: RequestId) -> Result<Opened, PeopleError> {
        let denied = |why: String| PeopleError::Denied { why, cover: Ok(None) };
        let belongs_to = file.header.public.cluster_id;
        if belongs_to != self.signer().cluster {
            return Err(denied(format!("the image belongs to cluster {belongs_to}, not to this one")));
        }
        let entry = JournalEntry::take(&self.identity, file.image, ImageAction::View, id)?;
        // The journal entry stays after an error: the request may have been done by a node whose answer got lost, and if the file is
        // damaged, a good copy of it opens without another view. A refusal ends it, because then there is nothing to open.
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

    /// Whether a view of this picture was spent, perhaps, and the picture was not seen: then it opens again at no cost.
    ///
    /// # Errors
    /// The journal of the user's requests cannot be used.
    pub fn has_unseen(&self, image: ImageId) -> Result<bool, PeopleError> {
        Ok(JournalEntry::is_view_open(&self.identity, image)?)
    }

    /// Notes that an opened picture was seen or saved. The next opening costs another view.
    ///
    /// # Errors
    /// The journal of the user's requests cannot be used.
    pub fn mark_seen(&self, image: ImageId) -> Result<(), PeopleError> {
        if self.has_unseen(image)? {
            JournalEntry::take(&self.identity, image, ImageAction::View, fresh_id())?.close()?;
        }
        Ok(())
    }

    /// Spends a view, and writes the picture. If the user has no right to it, saves the Access Denied picture instead.
    ///
    /// # Errors
    /// [`PeopleError::Denied`], which says what was saved, or another [`PeopleError`].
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

/// Opens a picture with a leased view, without asking any node, and writes it.
///
/// # Errors
/// [`PeopleError`].
pub fn view_offline(identity: &Identity, place: Prepared<'_>) -> Result<ViewedOffline, PeopleError> {
    let Prepared { output, file, draft } = place;
    // The picture is written under its final name before its view is spent. So a disk that is full, or has no hard links, costs no view.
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

/// How the file of an opened picture is named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Naming {
    /// As the user said.
    Chosen,
    /// With the default name, and the original's extension.
    Default,
    /// As the original was named.
    Original,
}

/// Where an opened picture goes. Only when the picture is open, its original's name and extension are known.
pub struct Output {
    /// For [`Naming::Original`], this is the default name in the same directory.
    place: PathBuf,
    naming: Naming,
    existing: Existing,
    /// Where the locked picture is.
    locked_at: PathBuf,
}

/// A locked picture that is undamaged, and an open place for the original. Both are checked before a view is spent.
pub struct Prepared<'a> {
    output: Output,
    file: &'a SealedFile,
    draft: Draft,
}

impl Output {
    /// The name of an opened picture where the user has chosen none, without its extension.
    const DEFAULT_STEM: &str = "viewable_image";

    /// `named` is the file to write, or a directory for a file with the default name. Without it, that file goes into the current
    /// directory.
    ///
    /// # Errors
    /// The directory cannot be made.
    pub fn new(named: Option<&Path>, existing: Existing, locked_at: &Path) -> Result<Output, SinkError> {
        let (place, naming) = match named {
            None => (PathBuf::from(Output::DEFAULT_STEM), Naming::Default),
            Some(directory) if is_directory(directory)? => (directory.join(Output::DEFAULT_STEM), Naming::Default),
            Some(file) => (file.to_owned(), Naming::Chosen),
        };
        Ok(Output { place, naming, existing, locked_at: locked_at.to_owned() })
    }

    /// The file goes into `directory`, under the original's name.
    pub fn under_its_name(directory: &Path, existing: Existing, locked_at: &Path) -> Output {
        let place = directory.join(Output::DEFAULT_STEM);
        Output { place, naming: Naming::Original, existing, locked_at: locked_at.to_owned() }
    }

    /// Checks everything that could otherwise fail after a view is spent.
    ///
    /// # Errors
    /// The locked picture is damaged, or the original cannot be written.
    pub fn prepare(self, file: &SealedFile) -> Result<Prepared<'_>, PeopleError> {
        file.check()?;
        self.check(&file.bytes)?;
        let draft = self.draft()?;
        Ok(Prepared { output: self, file, draft })
    }

    fn path(&self, extension: &str) -> PathBuf {
        if self.naming == Naming::Chosen { self.place.clone() } else { self.place.with_extension(extension) }
    }

    /// Checks that no existing file is in the way. The format of the original is not known yet, so this tries the extensions of all
    /// formats.
    fn check(&self, locked: &[u8]) -> Result<(), SinkError> {
        let mut extensions = Format::ALL.iter().flat_map(|format| format.extensions());
        extensions.try_for_each(|extension| self.sink(extension, locked).map(|_| ()))
    }

    fn draft(&self) -> Result<Draft, SinkError> {
        Sink::check(&self.path("part"), self.existing)?.open()
    }

    fn sink(&self, extension: &str, locked: &[u8]) -> Result<Sink, SinkError> {
        let path = self.path(extension);
        // An Access Denied picture that an earlier refusal has left under the default name is replaced, but never the locked picture
        // itself.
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
            // Not even `--force` replaces the locked picture.
            let existing = if self.is_locked_picture(&path) { Existing::Refuse } else { self.existing };
            Sink::by_default(path, existing)
        } else {
            self.sink(Format::of(original).map_or("bin", |format| format.extension(&released.name)), locked)?
        };
        draft.publish(original, &sink)
    }

    /// Saves the Access Denied picture, which is the locked picture as it is, as a `.png`. Writes nothing to stdout or into a pipe, where
    /// it would be taken for the original. Writes nothing either if the original's name is wanted, because that stays unknown.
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
            // An earlier refusal has left it, or it is the locked picture itself.
            return Ok(None);
        }
        // Another file there may be a picture that was opened before. `--force` lets the original replace it, but not this one.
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
