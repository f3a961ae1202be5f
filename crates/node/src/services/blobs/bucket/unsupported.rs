//! Takes the place of the `s3` module in builds without the `s3` feature.

use std::sync::Arc;

use image_cloud_base::config::BucketUrl;
use tokio::runtime::Handle;

use super::ObjectClient;

pub(super) fn connect(_: &BucketUrl, _: &Handle) -> Result<Arc<dyn ObjectClient>, String> {
    Err("this binary was built without S3 support; hint: install a package, or build with `--features s3`".to_owned())
}
