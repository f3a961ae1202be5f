use super::*;

fn card(number: u8, original: Option<&str>, is_for_link: bool) -> UnmergedCard {
    let image = ImageId([number; 32]);
    let recipient = ImageRecipient {
        id: UserId([number; 32]),
        name: String::new(),
        image,
        balance: ViewBalance::default(),
        is_link: is_for_link,
        link: None,
    };
    let card = OwnedImageCard {
        image,
        name: None,
        file: None,
        albums: Vec::new(),
        modified_at: None,
        expires: None,
        sealed_versions: vec![SealedImageVersion { image, audit_entries: 0 }],
        recipients: vec![recipient],
    };
    let original_hash = original.map(|original| OriginalImageHash::from_bytes(original.as_bytes()));
    UnmergedCard { card, original_hash, is_for_link }
}

#[test]
fn only_share_links_join_the_first_card_of_their_original() {
    let merged = merge_cards(vec![
        card(1, Some("cat"), true),
        card(2, None, false),
        card(3, Some("cat"), false),
        card(4, Some("cat"), false),
        card(5, Some("dog"), true),
        card(6, None, true),
        card(7, Some("dog"), true),
    ]);
    let mut versions: Vec<Vec<u8>> = Vec::new();
    let mut recipients: Vec<Vec<u8>> = Vec::new();
    for card in merged {
        versions.push(card.sealed_versions.iter().map(|version| version.image.0[0]).collect());
        recipients.push(card.recipients.iter().map(|recipient| recipient.id.0[0]).collect());
    }
    assert_eq!(versions, [vec![2], vec![3, 1], vec![4], vec![5, 7], vec![6]]);
    assert_eq!(recipients, versions);
}

#[test]
fn share_link_counts_the_images_that_are_not_revoked() {
    let rights =
        [1, 2, 3].map(|byte| (ImageId([byte; 32]), ViewBalance { is_revoked: byte == 2, ..ViewBalance::default() }));
    let link = DecryptedShareLink {
        number: 9,
        name: None,
        pictures: String::new(),
        url: None,
        until: UnixMillis(700),
        rights: rights.into(),
        opened: Some(UnixMillis(500)),
        id: UserId([4; 32]),
    };
    let active = ActiveShareLink::new(&link, &[]);
    assert_eq!((active.images, active.until), (2, UnixMillis(700)));
}
