//! Decides whether a share gives back access that the owner had taken away, and words the warning.
//!
//! A *copy* is one encrypted image of a photo. The first row that matches applies:
//!
//! | Before the share | Warning |
//! |---|---|
//! | The recipient was revoked from the copy that the share reuses | Revoked |
//! | That copy has expired, and stays so | None |
//! | The recipient could open some copy | None |
//! | A user or a share link with the recipient's name was revoked from some copy | Revoked |
//! | The owner had closed some copy with `client expire` | Closed |

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::id::{ImageId, UserId};
use image_cloud_base::protocol::rights::ViewBalance;
use image_cloud_base::protocol::user::User;

use super::{ShareWarning, SharedLink, quote};
use crate::sharing::batch::id_prefix;
use crate::sharing::names::fold_name;

/// Who can open the copies of one photo.
#[derive(Default)]
pub struct PhotoAccess {
    pub copies: BTreeMap<ImageId, CopyAccess>,
}

#[derive(Clone, Default)]
pub struct CopyAccess {
    pub is_expired: bool,
    /// Whether the copy has expired because of `client expire`, and not on the terms with which it was shared.
    pub is_closed: bool,
    pub open_to: BTreeSet<Holder>,
    /// The [folded](fold_name) names of the users and share links whose access the owner took away.
    pub revoked_names: BTreeSet<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    User(UserId),
    /// Any share link with this folded name.
    Link(String),
}

/// How the owner had taken access away.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Restriction {
    Revoked,
    Closed,
}

/// An image in a new share link that lifts a restriction.
pub struct RestoredImage {
    pub image: ImageId,
    pub label: String,
}

impl PhotoAccess {
    /// Returns the restriction that ends if a recipient gets views of `shared`, which is a new or an existing copy.
    pub fn lifted_restriction(&self, shared: ImageId, recipient: &Holder, name: &str) -> Option<Restriction> {
        let name = fold_name(name);
        let is_revoked = |copy: &CopyAccess| copy.revoked_names.contains(&name);
        let is_open = self.copies.values().any(|copy| copy.open_to.contains(recipient));
        match self.copies.get(&shared) {
            Some(reused) if is_revoked(reused) => Some(Restriction::Revoked),
            Some(reused) if reused.is_expired => None,
            _ if is_open => None,
            _ if self.copies.values().any(is_revoked) => Some(Restriction::Revoked),
            _ if self.copies.values().any(|copy| copy.is_closed) => Some(Restriction::Closed),
            _ => None,
        }
    }

    /// Returns the copies that the user, or a share link with the same name, can open.
    pub fn copies_open_to(&self, user: &User) -> impl Iterator<Item = ImageId> {
        let holders = BTreeSet::from([Holder::User(user.id), Holder::Link(fold_name(&user.name))]);
        self.copies.iter().filter(move |(_, copy)| !copy.open_to.is_disjoint(&holders)).map(|(image, _)| *image)
    }
}

pub fn other_copy_warning(user: &str, copy: ImageId, label: &str, owner: &str) -> ShareWarning {
    let command = format!("client revoke {} {} --user {}", id_prefix(copy), quote(user), quote(owner));
    let hint = format!("if that copy should end too, run `{command}`");
    ShareWarning::OtherCopyOpen { message: format!("{user} can also open another copy of {label}; hint: {hint}") }
}

/// Whether the owner revoked a permission or set its views to zero. `note` is the balance after the owner's latest
/// change on this computer. It tells a quota of zero from a lowered quota that the recipient then used up.
pub fn was_taken_away(balance: ViewBalance, note: Option<ViewBalance>) -> bool {
    let was_used_up = note.is_some_and(|note| note.revoked == balance.revoked && note != balance);
    let was_cleared = balance.left == 0 && balance.revoked > 0 && !was_used_up;
    balance.is_revoked || was_cleared
}

// The undo commands name images by ID, because a path may lead to other copies too, and an upload has none.
impl Restriction {
    pub fn user_warning(self, user: &str, image: ImageId, label: &str, owner: &str) -> ShareWarning {
        let undo = format!("revoke {} {}", id_prefix(image), quote(user));
        self.warning(user, label, &undo, owner)
    }

    pub fn link_warning(self, link: &SharedLink, images: &[RestoredImage], owner: &str) -> ShareWarning {
        let number = link.number;
        let undo = if images.len() == link.image_count {
            format!("withdraw {number}")
        } else {
            let ids: Vec<String> = images.iter().map(|restored| id_prefix(restored.image)).collect();
            format!("revoke {} {number}", ids.join(" "))
        };
        let labels: Vec<&str> = images.iter().map(|restored| restored.label.as_str()).collect();
        let recipient = format!("{} (share link {number})", link.recipient);
        self.warning(&recipient, &labels.join(", "), &undo, owner)
    }

    fn warning(self, recipient: &str, photos: &str, undo: &str, owner: &str) -> ShareWarning {
        let earlier_action = match self {
            Restriction::Revoked => "revoked",
            Restriction::Closed => "closed with an expiry",
        };
        let message = format!(
            "this share gives {recipient} access to {photos}, which you had {earlier_action}; hint: to undo this, run \
             `client {undo} --user {}`",
            quote(owner)
        );
        ShareWarning::AccessRestored { message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_matching_rule_decides_the_warning() {
        let bob = Holder::User(UserId([9; 32]));
        let revoked = CopyAccess { revoked_names: BTreeSet::from(["bob".to_owned()]), ..CopyAccess::default() };
        let open = CopyAccess { open_to: BTreeSet::from([bob.clone()]), ..CopyAccess::default() };
        let expired = CopyAccess { is_expired: true, ..CopyAccess::default() };
        let closed = CopyAccess { is_expired: true, is_closed: true, ..CopyAccess::default() };
        let [first, second, new] = [1, 2, 3].map(|byte| ImageId([byte; 32]));
        let lifted = |shared, copies: [&CopyAccess; 2]| {
            let copies = BTreeMap::from([(first, copies[0].clone()), (second, copies[1].clone())]);
            PhotoAccess { copies }.lifted_restriction(shared, &bob, "Bob")
        };
        assert!(lifted(first, [&revoked, &open]) == Some(Restriction::Revoked));
        assert!(lifted(first, [&expired, &revoked]).is_none());
        assert!(lifted(new, [&revoked, &open]).is_none());
        assert!(lifted(new, [&closed, &revoked]) == Some(Restriction::Revoked));
        assert!(lifted(new, [&expired, &closed]) == Some(Restriction::Closed));
        assert!(lifted(new, [&expired, &expired]).is_none());
    }
}
