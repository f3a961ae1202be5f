//! Paths of release 33d76f8 that release 7c3b0a8 dropped and that have been restored. This file must keep compiling.
#![allow(unused_imports)]

use image_cloud::client::people::audit::Told as _;
use image_cloud::client::people::keys::Journalled as _;
use image_cloud::client::people::keys::Leased as _;
use image_cloud::config::secrets::put_back as _;
use image_cloud::core::membership::Refusal as _;
use image_cloud::demo::load::Loaded as _;
use image_cloud::demo::report::Surroundings as _;
use image_cloud::demo::report::text::Colour as _;
use image_cloud::demo::report::text::Style as _;
use image_cloud::demo::report::text::paint as _;
use image_cloud::http::Authenticated as _;
use image_cloud::http::Backup as _;
use image_cloud::http::Claim as _;
use image_cloud::http::Found as _;
use image_cloud::http::JobOrder as _;
use image_cloud::http::Limits as _;
use image_cloud::http::Question as _;
use image_cloud::http::Reservation as _;
use image_cloud::http::Sending as _;
use image_cloud::http::SignedHeader as _;
use image_cloud::http::WhichUsers as _;
use image_cloud::image::Work as _;
use image_cloud::node::NodeError as _;
use image_cloud::node::NodeOptions as _;
use image_cloud::node::data_dir as _;
use image_cloud::node::data_dir::DataDir as _;
use image_cloud::node::data_dir::DataDirError as _;
use image_cloud::node::init as _;
use image_cloud::node::init::add as _;
use image_cloud::node::init::init as _;
use image_cloud::node::init_logging as _;
use image_cloud::node::is_rust_log_set as _;
use image_cloud::node::key_command as _;
use image_cloud::node::key_command::KeyPlace as _;
use image_cloud::node::key_command::list as _;
use image_cloud::node::key_command::retire as _;
use image_cloud::node::key_command::rotate as _;
use image_cloud::node::logs as _;
use image_cloud::node::logs::RaftLogs as _;
use image_cloud::node::reset as _;
use image_cloud::node::reset::reset as _;
use image_cloud::node::reset::reset_all as _;
use image_cloud::node::run as _;
use image_cloud::node::sole_member as _;
use image_cloud::node::sole_member::SoleMember as _;
use image_cloud::node::sole_member_error as _;
use image_cloud::node::sole_member_error::SoleMemberError as _;
use image_cloud::pages::live::recent::Told as _;
use image_cloud::raft::sync_clock as _;
use image_cloud::raft::sync_clock::SyncClock as _;

fn main() {}
