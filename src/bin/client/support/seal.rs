//! Shared code for `client encrypt` and `client share`: seals images for an owner and a set of recipients.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use bytes::Bytes;
use image_cloud_base::id::UserId;
use image_cloud_base::protocol::sharing::parse_rights;
use image_cloud_base::time::now;
use image_cloud_client::api::fresh_id;
use image_cloud_client::keystore::{KeptPicture, OriginalHash};
use image_cloud_client::sharing::output_file::{Existing, Sink, is_directory, locked_name, numbered};
use image_cloud_client::sharing::{self, Person, Sharing};
use image_cloud_client::{Cluster, SealedFile, Signer};
use image_cloud_image::Limits;

use crate::support::batch::each;
use crate::support::exit::{CommandError, Exit};
use crate::support::files::remark_on_name;
use crate::support::image_job::{
    Finished, OutputArguments, file_name, finish, one_file_for_several, refuse_format_as_file, with_slow_notice,
};
use crate::support::output::{date, size};

/// The recipients of an image, each with a view quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readers(Vec<(String, u64)>);

pub fn readers(text: &str) -> Result<Readers, String> {
    parse_rights(text).map(Readers)
}

/// Merges the lists from all `--to` flags.
pub fn all_of(lists: &[Readers]) -> Result<Vec<(String, u64)>, CommandError> {
    if lists.is_empty() {
        return Ok(Vec::new());
    }
    let readers = lists.iter().flat_map(|Readers(list)| list).map(|(user, views)| format!("{user}={views}"));
    parse_rights(&readers.collect::<Vec<_>>().join(",")).map_err(|wrong| CommandError::new(Exit::Usage, wrong))
}

/// Pairs each input with the destination of its sealed file. Without `--output`, the file goes in the directory that
/// `by_default` returns for the input.
pub fn places(
    inputs: &[PathBuf],
    output: &OutputArguments,
    by_default: impl Fn(&Path) -> &Path,
) -> Result<Vec<(PathBuf, Sink)>, CommandError> {
    let existing = Existing::from(output.force);
    let directory = match &output.output {
        None => None,
        Some(path) => {
            refuse_format_as_file(path)?;
            match inputs {
                _ if is_directory(path)? => Some(path),
                [input] => return Ok(vec![(input.clone(), Sink::check_picture(path, existing)?)]),
                _ => return Err(one_file_for_several(path, inputs.len(), "locked/")),
            }
        }
    };
    // Inputs from different directories may share a name, so duplicates get a numeric suffix.
    let mut taken = BTreeSet::new();
    let place = |input: &PathBuf| {
        let name = directory.map_or_else(|| by_default(input), PathBuf::as_path).join(locked_name(input));
        let free = (1..).map(|number| numbered(&name, number)).find(|name| taken.insert(name.clone()));
        (input.clone(), Sink::by_default(free.unwrap_or(name), existing))
    };
    Ok(inputs.iter().map(place).collect())
}

/// Reads each image and passes it to `work`, which returns the line to print.
pub async fn each_picture(
    places: &[(PathBuf, Sink)],
    read: impl Fn(&Path) -> Result<Bytes, CommandError>,
    cluster: &Cluster,
    work: impl AsyncFn(&Path, Bytes, &Sink) -> Result<String, CommandError>,
) -> Result<(), CommandError> {
    let one = async |(input, sink): &(PathBuf, Sink)| {
        let picture = read(input)?;
        let damage = image_cloud_image::damage(&picture);
        let line = work(input, picture, sink).await?;
        // Warn if the image is corrupt: the user may have a better copy.
        Ok::<_, CommandError>(
            damage.map_or_else(|| line.clone(), |damage| format!("{line}\nwarning: {damage}; it was locked as it is")),
        )
    };
    if let [place] = places {
        eprintln!("{}", with_slow_notice(cluster, one(place)).await?);
        return Ok(());
    }
    each(places, "locked", async |place| one(place).await.map_err(|error| error.about(&place.0))).await
}

/// Where an image is sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// On this machine. No node receives the plaintext.
    Local,
    /// As a cluster job. A node receives the plaintext.
    Cluster,
}

/// Seals images on behalf of their owner for a fixed set of recipients.
pub struct Owner {
    pub person: Arc<Person>,
    pub sharing: Sharing,
    /// View quota per recipient: `sharing.to` keyed by user ID.
    pub readers: BTreeMap<UserId, u64>,
    signer: Arc<Signer>,
    encryption: Encryption,
    limits: Limits,
}

impl Owner {
    pub async fn new(
        person: Arc<Person>,
        sharing: Sharing,
        encryption: Encryption,
        limits: Limits,
    ) -> Result<Owner, CommandError> {
        let readers = person.readers(&sharing.to).await?;
        for (name, _) in &sharing.to {
            if let Some(at) = person.known(name).await.ok().and_then(|known| known.reset) {
                eprintln!(
                    "{name} has new keys since {}, which an administrator has allowed: if you have not heard of it, ask {name}",
                    date(at)
                );
            }
        }
        let signer = Arc::new(person.signer().clone());
        Ok(Owner { person, sharing, readers, signer, encryption, limits })
    }

    /// Seals an image and writes the sealed file.
    pub async fn lock(&self, input: &Path, picture: Bytes, sink: &Sink) -> Result<Finished, CommandError> {
        let Owner { person, sharing, readers, signer, encryption, limits } = self;
        let (name, before, start) = (file_name(input), size(picture.len()), now());
        if *encryption == Encryption::Local {
            let image = person.lock_here((&name, &picture), readers, sharing, limits).await?;
            let place = sink.write(&image)?;
            let (input, written, after) = (input.display(), place.name(), size(image.len()));
            let line = format!("locked {input} ({before}) here: {written} ({after}){}", remark_on_name(&place));
            return Ok(Finished { image, place, line });
        }
        let answer = sharing::lock(&person.cluster, signer, (&name, picture), sharing, fresh_id()).await?;
        finish("locked", input, &before, answer, now().since(start), sink)
    }

    /// Adds the sealed image to the local catalog so that commands can find it by ID.
    pub fn keep(&self, input: &Path, original: &[u8], locked: &Finished) -> Result<SealedFile, CommandError> {
        let file = SealedFile::of(locked.image.clone(), self.limits.clone())?;
        let place = locked.place.file().and_then(|path| absolute(path).ok());
        let original = Some(OriginalHash::of(original));
        self.person.identity.keep(&KeptPicture { original, ..file.to_keep(file_name(input), place) })?;
        Ok(file)
    }
}
