//! `client rights`: shows an image's permissions.

use std::ops::Range;

use comfy_table::Table;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::one_line;
use image_cloud_client::api::new_request_id;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::rights::ViewBalance;
use image_cloud_protocol::sharing_api::RightsInfo;
use image_cloud_sharing::UserNames;
use image_cloud_sharing::batch::PlannedImage;
use image_cloud_sharing::closed_links::{ClosedLinks, closed_balance, closed_links};

use crate::commands::sharing::share_links::format_count;
use crate::commands::sharing::view_history::ImageQueryArguments;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{format_date, new_table, print_table};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client rights locked.png --user bob       bob's remaining views
  client rights locked.png --user alice     as the owner: all recipients' views
  client rights received/ --user bob        all images in a directory

This command does not use up a view.")]
pub struct ListRightsArguments {
    #[command(flatten)]
    pub query: ImageQueryArguments,
}

const RIGHTS_HEADER: [&str; 10] =
    ["IMAGE", "USER", "LEFT", "GRANTED", "SPENT", "LEASED", "REVOKED", "BURNED", "", "EXPIRES"];
const USER_COLUMN: usize = 1;
const LEASED_COLUMN: usize = 5;
const REVOKED_COLUMN: usize = 6;
const BURNED_COLUMN: usize = 7;
const EXPIRES_COLUMN: usize = 9;

/// The columns that a narrow terminal hides, in this order.
const OPTIONAL_COLUMNS: [usize; 4] = [BURNED_COLUMN, REVOKED_COLUMN, LEASED_COLUMN, EXPIRES_COLUMN];

pub async fn rights(arguments: &ListRightsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let (session, batch) = arguments.query.plan("showed", target).await?;
    let query = async |image: &PlannedImage| {
        let file = batch.inputs.header(image)?;
        // The audit log is not needed, so skip all of its entries.
        let after_audit_entry = u64::MAX;
        let request = file.rights_query(after_audit_entry);
        let mut info = session.cluster.query_rights(session.signer(), new_request_id(), &request).await?;
        if let Some(owned) = &mut info.owned {
            owned.audit.clear();
        }
        Ok(info)
    };
    let rights_by_image = batch.collect_rows_or_print_json(arguments.query.output, query).await;
    // JSON results have already been printed, and leave nothing for the table.
    if rights_by_image.is_empty() {
        return batch.runner.finish();
    }

    let user_id = session.identity.user();
    let mut users = Vec::new();
    for (_, info) in &rights_by_image {
        for (user, _) in balances_by_user(info, user_id) {
            users.push(user);
        }
        users.push(info.owner);
    }
    let closed = closed_links(&session, &users).await?;
    let names = session.names(users).await?;

    // A single image needs neither the first column (IMAGE) nor the last (EXPIRES): its expiry follows the table.
    let columns = if batch.inputs.is_single() { USER_COLUMN..EXPIRES_COLUMN } else { 0..RIGHTS_HEADER.len() };
    // `print_table` counts from the first column that is shown.
    let optional_columns = OPTIONAL_COLUMNS.map(|column| column - columns.start);
    print_table(|_| rights_table(&rights_by_image, user_id, &names, &closed, &columns), &optional_columns)?;
    if let [(_, info)] = &rights_by_image[..]
        && batch.inputs.is_single()
    {
        let expiry = match info.expires {
            Some(expires_at) => format!("expire at {}", format_date(expires_at)),
            None => "never expire".to_owned(),
        };
        diagnostic!("owner: {} (unlimited views); permissions {expiry}", names.display_name(info.owner));
    }
    batch.runner.finish()
}

/// Returns the view balances that `user_id` can see: every recipient's for the owner, and otherwise only their own.
fn balances_by_user(info: &RightsInfo, user_id: UserId) -> Vec<(UserId, ViewBalance)> {
    if let Some(owned) = &info.owned {
        owned.rights.iter().map(|(user, balance)| (*user, *balance)).collect()
    } else if let Some(balance) = info.right {
        vec![(user_id, balance)]
    } else {
        Vec::new()
    }
}

/// Builds one row per image and user, with only the given `columns` of [`RIGHTS_HEADER`].
fn rights_table(
    images: &[(String, RightsInfo)],
    user_id: UserId,
    names: &UserNames,
    closed: &ClosedLinks,
    columns: &Range<usize>,
) -> Table {
    let mut table = new_table();
    table.set_header(&RIGHTS_HEADER[columns.clone()]);
    for (image, info) in images {
        for (user, balance) in balances_by_user(info, user_id) {
            let (balance, state) = match closed.get(&user) {
                Some(reason) => (closed_balance(balance), *reason),
                None if balance.is_revoked => (balance, "revoked"),
                None => (balance, ""),
            };
            let row = [
                one_line(image),
                names.display_name(user),
                format_count(balance.left, &balance),
                format_count(balance.granted, &balance),
                balance.spent.to_string(),
                balance.leased.to_string(),
                format_count(balance.revoked, &balance),
                balance.burnt.to_string(),
                state.to_owned(),
                info.expires.map_or_else(|| "never".to_owned(), format_date),
            ];
            table.add_row(&row[columns.clone()]);
        }
    }
    table
}
