//! The location of stored images in an S3-compatible store.

use std::fmt;
use std::str::FromStr;

/// Leaves room for the name of a blob (a stored image) within S3's key limit of 1,024 bytes.
const MAX_PREFIX_BYTES: usize = 900;

/// A valid `s3://BUCKET/PREFIX`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BucketUrl {
    pub bucket: String,
    /// Empty, or ends with `/`.
    pub prefix: String,
}

impl FromStr for BucketUrl {
    type Err = &'static str;

    /// Errors do not repeat the text, which may contain credentials.
    fn from_str(text: &str) -> Result<BucketUrl, Self::Err> {
        let path = text.strip_prefix("s3://").ok_or("unsupported URL; hint: use s3://BUCKET/PREFIX")?;
        let mut segments = path.trim_end_matches('/').split('/');
        if !segments.clone().all(is_valid_name) || path.len() > MAX_PREFIX_BYTES {
            return Err(
                "invalid bucket or prefix; hint: use s3://BUCKET/PREFIX, with at most 900 letters, digits, `-`, \
                 `_`, `.` and single slashes",
            );
        }
        let bucket = segments.next().unwrap_or_default().to_owned();
        let prefix_segments: Vec<&str> = segments.collect();
        // A cluster moves unreferenced blobs to `PREFIX/quarantine` before it deletes them. If this cluster used
        // `a/quarantine`, another cluster with the prefix `a` would mistake this cluster's blobs for its own.
        if prefix_segments.last() == Some(&"quarantine") {
            return Err("the name `quarantine` is reserved; hint: choose another prefix");
        }
        let prefix = prefix_segments.into_iter().flat_map(|segment| [segment, "/"]).collect();
        Ok(BucketUrl { bucket, prefix })
    }
}

impl fmt::Display for BucketUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(format!("s3://{}/{}", self.bucket, self.prefix).trim_end_matches('/'))
    }
}

/// Whether `name` is allowed as a bucket name or as one segment of a prefix.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !matches!(name, "" | "." | "..") && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use crate::config::ClusterConfig;

    #[test]
    fn a_url_is_never_taken_for_a_directory() {
        let config = |kept: &str| ClusterConfig { blob_root: Some(kept.into()), ..ClusterConfig::default() };
        for (kept, prefix) in [("s3://photos", ""), ("s3://photos/", ""), ("s3://photos/a/b.c/", "a/b.c/")] {
            let url = config(kept).blob_bucket().unwrap().unwrap();
            assert_eq!((&*url.bucket, &*url.prefix, &*url.to_string()), ("photos", prefix, kept.trim_end_matches('/')));
            assert_eq!(config(kept).blob_directory(), ClusterConfig::default().blob_directory());
        }
        for kept in
            ["s3://", "s3:/b", "S3://b", "gs://b", "s3://b//p", "s3://b/../p", "s3://k:secret@b", "s3://b/quarantine"]
        {
            assert!(!config(kept).validate().unwrap_err().to_string().contains("secret"), "{kept}");
        }
        for kept in ["/mnt/s3", "s3", "C:\\photos", "C://photos"] {
            assert_eq!(config(kept).blob_bucket().unwrap(), None, "{kept}");
        }
    }
}
