//! Auto traits that released types implement, and that a new private field could silently remove. This file must keep
//! compiling.

use std::panic::{RefUnwindSafe, UnwindSafe};

use image_cloud::upkeep::data_dir::DataDir;
use image_cloud::upkeep::restore::SoleMember;

const fn assert_auto_traits<T: Send + Sync + Unpin + UnwindSafe + RefUnwindSafe>() {}

const _: () = assert_auto_traits::<DataDir>();
const _: () = assert_auto_traits::<SoleMember>();
