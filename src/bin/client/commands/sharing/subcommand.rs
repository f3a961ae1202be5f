//! The subcommands that share images and manage their permissions.

use std::path::Path;

use futures::FutureExt;

use super::{album, fetch, inbox, lease, permissions, rights, serve, share, share_links, view, view_history};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::report::Reporter;

#[derive(Debug, clap::Subcommand)]
pub enum SharingSubcommand {
    /// Decrypt an image, using one of your views
    View(view::ViewImageArguments),
    /// Show your permissions (all recipients' if you own the image)
    Rights(rights::ListRightsArguments),
    /// Grant a user more views
    Grant(permissions::GrantViewsArguments),
    /// Set a user's remaining views
    Quota(permissions::ViewQuotaArguments),
    /// Revoke a user's remaining views
    Revoke(permissions::RevokeArguments),
    /// Set when an image's permissions expire
    Expire(permissions::ImageExpiryArguments),
    /// Allow or forbid returning leased views
    Returns(permissions::LeaseReturnPolicyArguments),
    /// Discard your remaining views
    Burn(permissions::BurnViewsArguments),
    /// Show an image's view and permission history
    Views(view_history::ViewHistoryArguments),
    /// List your images
    Images(view_history::ListImagesArguments),
    /// Verify an image's audit chain
    Audit(view_history::AuditArguments),
    /// Reserve views for offline use
    Lease(lease::ViewLeaseArguments),
    /// Encrypt images and offer them to recipients
    Share(share::ShareArguments),
    /// Create, edit and share albums
    Album(album::AlbumArguments),
    /// List your share links
    Links(share_links::ShareLinksArguments),
    /// Serve the web gallery and the images you have offered
    Serve(serve::ServeImagesArguments),
    /// Download images that were offered to you
    Fetch(fetch::FetchImagesArguments),
    /// Request views from an image's owner
    Request(inbox::RequestViewsArguments),
    /// List view requests and offers
    Inbox(inbox::InboxArguments),
    /// Approve a view request
    Approve(inbox::ApproveViewsArguments),
    /// Decline a request or an offer
    #[command(alias = "decline")]
    Refuse(inbox::CloseInboxItemArguments),
    /// Withdraw your request, offer or share link
    Withdraw(inbox::CloseInboxItemArguments),
}

impl SharingSubcommand {
    /// Returns where the command writes an image, if the user chose the destination.
    pub fn raw_output(&self) -> Option<&Path> {
        match self {
            SharingSubcommand::View(arguments) => arguments.output.as_deref(),
            SharingSubcommand::Share(arguments) => arguments.output.as_deref(),
            _ => None,
        }
    }

    /// Runs the command. Each one is boxed, because optimized builds would otherwise merge them into one huge function.
    pub async fn run(self, target: &ClusterConnectionArguments, reporter: Reporter) -> Result<(), CommandError> {
        match self {
            SharingSubcommand::View(arguments) => view::run(&arguments, target, reporter).boxed_local().await,
            SharingSubcommand::Rights(arguments) => rights::rights(&arguments, target).boxed_local().await,
            SharingSubcommand::Grant(arguments) => permissions::grant(&arguments, target).boxed_local().await,
            SharingSubcommand::Quota(arguments) => permissions::quota(&arguments, target).boxed_local().await,
            SharingSubcommand::Revoke(arguments) => permissions::revoke(&arguments, target).boxed_local().await,
            SharingSubcommand::Expire(arguments) => permissions::expire(&arguments, target).boxed_local().await,
            SharingSubcommand::Returns(arguments) => permissions::returns(&arguments, target).boxed_local().await,
            SharingSubcommand::Burn(arguments) => permissions::burn(&arguments, target).boxed_local().await,
            SharingSubcommand::Views(arguments) => view_history::views(&arguments, target).boxed_local().await,
            SharingSubcommand::Images(arguments) => view_history::images(&arguments, target).boxed_local().await,
            SharingSubcommand::Audit(arguments) => view_history::audit(&arguments, target).boxed_local().await,
            SharingSubcommand::Lease(arguments) => lease::run(&arguments, target).boxed_local().await,
            SharingSubcommand::Share(arguments) => share::run(arguments, target, reporter).boxed_local().await,
            SharingSubcommand::Album(arguments) => album::run(arguments, target, reporter).boxed_local().await,
            SharingSubcommand::Links(arguments) => share_links::run(&arguments, target).boxed_local().await,
            SharingSubcommand::Serve(arguments) => serve::run(&arguments, target, reporter).boxed_local().await,
            SharingSubcommand::Fetch(arguments) => fetch::run(&arguments, target, reporter).boxed_local().await,
            SharingSubcommand::Request(arguments) => inbox::request(&arguments, target).boxed_local().await,
            SharingSubcommand::Inbox(arguments) => inbox::inbox(&arguments, target).boxed_local().await,
            SharingSubcommand::Approve(arguments) => inbox::approve(&arguments, target).boxed_local().await,
            SharingSubcommand::Refuse(arguments) => inbox::refuse(&arguments, target).boxed_local().await,
            SharingSubcommand::Withdraw(arguments) => inbox::withdraw(&arguments, target).boxed_local().await,
        }
    }
}
