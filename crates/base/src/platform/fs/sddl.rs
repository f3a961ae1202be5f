//! Decides whether a file is private on Windows, from its security descriptor in the Security Descriptor Definition
//! Language (SDDL): `O:owner` `D:flags(type;flags;rights;;;trustee)(...)`. Accounts appear as security identifiers
//! (SIDs) or fixed aliases, whatever the system's language.
//!
//! | Part | Codes used here |
//! |---|---|
//! | List flags | `P`: protected, so nothing is inherited from the parent |
//! | Entry type | `A`: allow; `D`: deny |
//! | Entry flags | `OI`, `CI`: inherited by files, by subdirectories |
//! | Rights | `FA`: full access; `FR`: read |
//! | Account | `SY`: SYSTEM; `BA`: Administrators; `WD`: Everyone; `CO`: CREATOR OWNER; `OW`, `S-1-3-4`: OWNER RIGHTS |

use std::path::Path;

/// SYSTEM and Administrators can read any file anyway, like root. CREATOR OWNER and OWNER RIGHTS stand for the owner.
const TRUSTED_ACCOUNTS: [&str; 5] = ["SY", "BA", "CO", "OW", "S-1-3-4"];

/// Returns an access list that inherits nothing and admits `user`, SYSTEM and Administrators. Everybody else may read
/// if the Unix `mode` has any bit for the group or for others.
pub(super) fn access_list(user: &str, mode: u32, is_directory: bool) -> String {
    let inheritance = if is_directory { "OICI" } else { "" };
    let full_access_entries = [user, "SY", "BA"].map(|account| format!("(A;{inheritance};FA;;;{account})")).concat();
    let everyone_entry = if super::is_private_mode(mode) { "" } else { "(A;;FR;;;WD)" };
    format!("D:P{full_access_entries}{everyone_entry}")
}

/// Whether the descriptor has an access list. Without one, as on FAT, everybody has access.
pub(super) fn has_access_list(descriptor: &str) -> bool {
    descriptor.contains("D:") && !descriptor.contains("NO_ACCESS_CONTROL")
}

/// Whether only `user` and trusted accounts have access. The owner must be one of them too, because an owner can
/// change the access list.
pub(super) fn is_private(descriptor: &str, user: &str) -> bool {
    let mut entries = descriptor.split('(').skip(1);
    has_access_list(descriptor) && has_trusted_owner(descriptor, user) && entries.all(|entry| is_harmless(entry, user))
}

/// Whether an entry of an access list denies access, or allows it to a trusted account.
fn is_harmless(entry: &str, user: &str) -> bool {
    let fields: Vec<&str> = entry.trim_end_matches(')').split(';').collect();
    match fields[..] {
        ["D", ..] => true,
        ["A", _flags, _rights, _object_type, _inherited_type, account] => is_trusted(account, user),
        _ => false,
    }
}

/// What a hint makes private.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    File,
    Directory,
    /// A directory and everything in it.
    Tree,
}

/// Tells the user how to make `path` private. `user` is their account as a descriptor names it, which may be an alias.
/// `sid` is the same account's numeric security identifier, which `icacls` needs.
pub(super) fn restrict_hint(descriptor: &str, user: &str, sid: &str, path: &Path, scope: Scope) -> String {
    // A trailing backslash would escape the closing quote.
    let path = path.components().as_path().display();
    // FAT cannot make a file private. It reports either no access list, or Everyone (`WD`) as the owner.
    if !has_access_list(descriptor) || descriptor.starts_with("O:WD") {
        return format!("move {path} to an NTFS drive");
    }
    let takeown_flags = if scope == Scope::Tree { " /r" } else { "" };
    let reset_flags = if scope == Scope::Tree { " /t" } else { "" };
    let take_ownership = if has_trusted_owner(descriptor, user) {
        String::new()
    } else {
        format!("`takeown /f \"{path}\"{takeown_flags}`, then ")
    };
    let inheritance = if scope == Scope::File { "" } else { "(OI)(CI)" };
    format!(
        "run {take_ownership}`icacls \"{path}\" /reset{reset_flags}`, then `icacls \"{path}\" /inheritance:r /grant:r \
         \"*{sid}:{inheritance}F\"`"
    )
}

fn has_trusted_owner(descriptor: &str, user: &str) -> bool {
    let Some(rest) = descriptor.strip_prefix("O:") else { return false };
    let Some((owner, _access_list)) = rest.split_once("D:") else { return false };
    is_trusted(owner, user)
}

fn is_trusted(account: &str, user: &str) -> bool {
    account == user || TRUSTED_ACCOUNTS.contains(&account)
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "S-1-5-21-1-2-3-1001";

    #[test]
    fn only_the_user_and_trusted_accounts_may_have_access() {
        for (descriptor, expected) in [
            // A user's profile, a file from an elevated prompt, and an empty list.
            ("O:{user}D:AI(A;OICIID;FA;;;SY)(A;OICIID;FA;;;BA)(A;OICIID;FA;;;{user})", true),
            ("O:BAD:P(A;;FA;;;{user})(A;OICIIO;GA;;;CO)", true),
            ("O:{user}D:P", true),
            ("O:{user}D:(D;;FA;;;WD)(A;;FA;;;{user})", true),
            // A directory below the root of a drive.
            ("O:{user}D:AI(A;OICIID;FA;;;BA)(A;OICIID;FA;;;SY)(A;OICIID;0x1200a9;;;BU)(A;ID;0x1301bf;;;AU)", false),
            // New files would inherit the entry.
            ("O:{user}D:P(A;;FA;;;{user})(A;OICIIO;FR;;;BU)", false),
            ("O:{user}D:P(A;;FA;;;{user})(A;;FR;;;{user}0)", false),
            ("O:{user}0D:P(A;;FA;;;{user})", false),
            ("O:{user}D:P(A;;FA;;;{user})(XA;;FR;;;WD;(Member_of {SID(BA)}))", false),
            ("O:{user}D:NO_ACCESS_CONTROL", false),
            ("O:{user}", false),
            ("", false),
        ] {
            assert_eq!(is_private(&descriptor.replace("{user}", USER), USER), expected, "{descriptor}");
        }
        for is_directory in [false, true] {
            let descriptor = format!("O:{USER}{}", access_list(USER, 0o700, is_directory));
            assert!(is_private(&descriptor, USER), "{descriptor}");
            assert!(!is_private(&descriptor, "S-1-5-21-1-2-3-1002"), "{descriptor}");
            assert!(!is_private(&format!("O:{USER}{}", access_list(USER, 0o740, is_directory)), USER));
        }
    }

    #[test]
    fn hint_fits_the_cause() {
        let hint = |descriptor, scope| restrict_hint(descriptor, "LA", USER, Path::new("my keys"), scope);
        assert!(hint("O:LAD:(A;;FR;;;BU)", Scope::Tree).contains("/reset /t`"));
        assert_eq!(
            hint("O:LAD:(A;;FR;;;BU)", Scope::Directory),
            format!(
                "run `icacls \"my keys\" /reset`, then `icacls \"my keys\" /inheritance:r /grant:r \
                 \"*{USER}:(OI)(CI)F\"`"
            )
        );
        assert!(hint("O:BUD:(A;;FA;;;LA)", Scope::File).starts_with("run `takeown /f \"my keys\"`, then `icacls"));
        for descriptor in ["", "O:WDD:NO_ACCESS_CONTROL", "O:WDD:(A;;FA;;;WD)"] {
            assert_eq!(hint(descriptor, Scope::File), "move my keys to an NTFS drive");
        }
    }
}
