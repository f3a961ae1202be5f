// @ts-check
// The gallery's HTTP API. This is the only module that uses the spelling of its routes and JSON fields.
import { call } from './common.js';

/** The view quota that stands for unlimited views. */
export const UNLIMITED_VIEWS = 1_000_000;

/**
 * @typedef {{ granted: number, left: number, spent: number, leased: number, is_revoked: boolean }} ViewBalance
 *
 * @typedef {object} BasePhoto
 * @property {string} id
 * @property {string} image The encrypted copy to open and to share.
 * @property {string} name
 * @property {string | null} file The name of the encrypted file, if it is on this computer.
 * @property {string[]} albums
 * @property {number | null} modifiedAt
 * @property {string | null} previewPath
 *
 * @typedef {object} ReceivedFields
 * @property {number | null} expires
 * @property {false} isOwned
 * @property {string | null} owner Unknown if the user has no permission.
 * @property {ViewBalance | null} balance
 * @property {boolean} isPending Whether a view was spent but never displayed, so that reopening is free.
 * @property {boolean} wasDenied Whether the last view was denied. A late copy of that request may have spent a view since.
 *
 * @typedef {object} Holder A user, or an active share link.
 * @property {string} id
 * @property {string} name
 * @property {string} person The same for all holders that one revocation covers.
 * @property {{ number: number, url: string | null, until: number, opened: number | null } | null} link
 * @property {string | null} album The album that a link belongs to.
 * @property {number} openCount The number of photos that the holder can open.
 *
 * @typedef {object} Access What one holder may do with a photo.
 * @property {string} holder
 * @property {'open' | 'used_up' | 'expired' | 'withheld'} state
 * @property {string | null} image The encrypted copy with the holder's views.
 * @property {number | null} left `null` for unlimited views.
 * @property {number} used
 * @property {number | null} expires
 * @property {number | null} lastView
 *
 * @typedef {object} OwnedFields
 * @property {true} isOwned
 * @property {boolean} isShareable Whether the latest version has an encrypted file on this computer.
 * @property {string[]} copies All encrypted copies of all versions.
 * @property {Record<string, string>} members The copy that each album lists.
 * @property {string[]} outdatedAlbums The albums that have an earlier version.
 * @property {Access[]} access
 *
 * @typedef {{ name: string, holder: string | null, isLink: boolean, views: number | null }} AlbumRecipient
 * @typedef {{ name: string, recipients: AlbumRecipient[], keepsLocation: boolean }} Album
 * @typedef {{ photos: OwnedPhoto[], holders: Record<string, Holder>, albums: Album[], unchecked: number, warnings: string[] }} Library
 * @typedef {{ name: string, image: string, isShareable: boolean }} PhotoRef
 * @typedef {BasePhoto & ReceivedFields} ReceivedPhoto
 * @typedef {BasePhoto & OwnedFields} OwnedPhoto
 * @typedef {ReceivedPhoto | OwnedPhoto} Photo
 *
 * @typedef {object} InboxItem A request for views, or an offer of an image.
 * @property {number} number
 * @property {boolean} isOffer
 * @property {boolean} isOutgoing
 * @property {string} sender
 * @property {{ id: string, name: string } | null} recipient
 * @property {string} image
 * @property {string} name
 * @property {number} views The views that are requested or offered.
 * @property {number} bytes
 * @property {number} expires
 * @property {boolean} isStored Whether the cluster stores the offered image.
 * @property {boolean} isAvailable Whether the offered image can be downloaded now.
 * @property {string | null} previewPath
 *
 * @typedef {{ userName: string, maxImageBytes: number, items: InboxItem[] }} Inbox
 *
 * @typedef {object} Terms What an action gives, or removes from an album.
 * @property {PhotoRef[]} [photos]
 * @property {string} [to] Users and their views, e.g. `bob=3,carol=1`.
 * @property {{ name: string, views: number | null, days?: number, title?: string }} [link]
 * @property {string} [preview]
 * @property {boolean} [keepLocation]
 * @property {boolean} [restore]
 * @property {string[]} [remove]
 * @property {boolean} [delete]
 * @property {boolean} [isNew] Makes the edit fail if the album exists.
 *
 * @typedef {{ number: number, url: string, photos: number }} ReportedLink
 * @typedef {{ name: string, recipient: string | null, reason: 'revoked' | 'expired' | 'removed' | 'old_copy' }} Withheld
 *
 * @typedef {object} Report
 * @property {ReportedLink[]} links
 * @property {number} cleaned The number of photos whose location was removed.
 * @property {Withheld[]} withheld
 * @property {string[]} warnings
 * @property {{ name: string, error: string }[]} failures
 * @property {string | null} error Why the action stopped early.
 */

/** @typedef {Record<string, string | number | undefined>} Query */

/** @type {(route: string, query?: Query) => string} */
function path(route, query = {}) {
  const fields = Object.entries(query).flatMap(([key, value]) => (value === undefined ? [] : [[key, String(value)]]));
  return `${route}?${new URLSearchParams(fields)}`;
}

/** @type {(route: string, query?: Query) => Promise<any>} */
const get = async (route, query) => (await call(path(route, query))).json();

/** @type {(route: string, query?: Query, options?: RequestInit) => Promise<any>} */
const post = async (route, query, options) => (await call(path(route, query), { ...options, method: 'POST' })).json();

/** @type {(route: string, body: object, task?: number) => Promise<any>} */
const postJson = (route, body, task) =>
  post(route, { task }, { headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) });

/** @type {(limit?: number) => Promise<ReceivedPhoto[]>} */
export const listReceived = async (limit) => (await get('pictures', { first: limit })).map((/** @type {any} */ json) => ({
  id: json.image,
  image: json.image,
  file: json.file,
  albums: json.albums,
  modifiedAt: json.changed,
  expires: json.expires,
  isOwned: false,
  name: json.name ?? json.file.replace(/^locked_/, ''),
  previewPath: json.has_preview ? path('preview', { image: json.image }) : null,
  owner: json.owner,
  balance: json.right,
  isPending: json.is_unseen,
  wasDenied: json.was_denied,
}));

/** @type {(json: any) => OwnedPhoto} */
const parseOwnedPhoto = ({ id, image, name, file, albums, copies, access, modified_at: modifiedAt, is_outdated: isOutdated, outdated_albums: outdatedAlbums }) => ({
  id,
  image,
  name,
  file,
  albums: Object.keys(albums),
  members: albums,
  outdatedAlbums,
  modifiedAt,
  copies,
  isOwned: true,
  isShareable: file !== null && !isOutdated,
  previewPath: `preview-of-own?image=${image}`,
  access: access.map((/** @type {any} */ { last_view: lastView, ...others }) => ({ ...others, lastView })),
});

/** @type {(json: any) => Album} */
const parseAlbum = ({ name, recipients, keeps_location: keepsLocation }) =>
  ({ name, keepsLocation, recipients: recipients.map((/** @type {any} */ { is_link: isLink, ...others }) => ({ ...others, isLink })) });

/** @type {(isQuick?: boolean) => Promise<Library>} A quick listing may leave some photos unchecked. */
export async function getLibrary(isQuick = false) {
  const json = await get('own', { quick: String(isQuick) });
  /** @type {Library} */
  const library = { ...json, photos: json.photos.map(parseOwnedPhoto), albums: json.albums.map(parseAlbum), holders: {} };
  for (const holder of json.holders) {
    const album = holder.link && library.albums.find(({ recipients }) => recipients.some((recipient) => recipient.holder === holder.id));
    library.holders[holder.id] = { ...holder, album: album?.name ?? null, openCount: 0 };
  }
  for (const access of library.photos.flatMap((photo) => photo.access)) {
    if (access.state === 'open') library.holders[access.holder].openCount += 1;
  }
  return library;
}

/** @returns {Promise<Inbox>} */
export async function getInbox() {
  const AUTH_TAG_BYTES = 16;
  const { user, name, letters, largest_bytes: maxImageBytes } = await get('letters');
  /** @type {(json: any) => InboxItem} */
  const parseItem = ({ number, from, to, image, picture, matter: { offer, request }, left, until, kept, presence }) => ({
    number,
    isOffer: Boolean(offer),
    isOutgoing: from.id === user,
    sender: from.name,
    recipient: to,
    image,
    name: picture ?? 'Unnamed photo',
    views: request?.views ?? left ?? 0,
    bytes: offer?.bytes ?? 0,
    expires: until,
    isStored: Boolean(kept),
    isAvailable: Boolean(kept || presence),
    // The preview follows the image in the blob.
    previewPath: kept?.file.bytes > offer?.bytes + AUTH_TAG_BYTES ? path('preview-of-offer', { letter: number }) : null,
  });
  return { userName: name, maxImageBytes, items: letters.map(parseItem) };
}

/** @type {(previewPath: string) => Promise<Blob | null>} */
export async function getPreview(previewPath) {
  const { preview } = await (await call(previewPath)).json();
  if (!preview) return null;
  // `Uint8Array.from` would allocate a temporary list that is several times as large.
  const binary = atob(preview);
  const jpeg = new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
  return new Blob([jpeg], { type: 'image/jpeg' });
}

/**
 * Spends a view, unless the user owns the image or a view is pending.
 * @param {string} image
 */
export async function openImage(image) {
  const response = await call(path('open', { image }), { method: 'POST' });
  const [name, left] = ['x-name', 'x-left'].map((header) => response.headers.get(header) ?? '');
  return { content: await response.blob(), fileName: decodeURIComponent(name), viewsLeft: Number(left) };
}

/** @type {(image: string) => Promise<void>} */
export const markSeen = (image) => post('seen', { image }, { keepalive: true });

/** @type {(image: string, views: number) => Promise<void>} */
export const requestViews = (image, views) => post('request', { image, views });

/** @param {PhotoRef[]} photos */
const imagesOf = (photos) => photos.map((photo) => photo.image);

/** @param {Terms} terms */
const encodeTerms = ({ photos = [], keepLocation, isNew, ...others }) =>
  ({ ...others, images: imagesOf(photos), keep_location: keepLocation, is_new: isNew });

/** @type {(terms: Terms, task: number) => Promise<Report>} */
export const share = (terms, task) => postJson('share', encodeTerms(terms), task);

/** @type {(name: string, terms: Terms, task: number) => Promise<Report>} */
export const editAlbum = (name, terms, task) => postJson('album', { name, ...encodeTerms(terms) }, task);

/** @type {(image: string, holder: string) => Promise<Report>} */
export const grantView = (image, holder) => postJson('give', { holder, images: [image] });

/** @type {(photos: PhotoRef[], holder: Holder, task: number) => Promise<Report>} */
export const giveBack = (photos, holder, task) => postJson('give-back', { holder: holder.id, images: imagesOf(photos) }, task);

/** @type {(photos: PhotoRef[]) => Promise<string[]>} */
export const getRelatedCopies = (photos) => postJson('related', imagesOf(photos));

/** @type {(holder: Holder, photos: PhotoRef[] | null, task: number) => Promise<Report>} `null` ends everything. */
export const revoke = (holder, photos, task) => postJson('revoke', { name: holder.name, images: photos && imagesOf(photos) }, task);

/** @type {(number: number) => Promise<Report>} */
export const withdrawLink = (number) => post('withdraw', { number });

/** @type {(task: number) => Promise<{ done: number, total: number, isWaiting: boolean }>} */
export const getProgress = (task) => get('progress', { task }).then(({ done, total, is_waiting: isWaiting }) => ({ done, total, isWaiting }));

/** @type {(photo: OwnedPhoto) => Promise<{ viewer: string, at: number, leased: number | null }[]>} */
export const getViewHistory = (photo) => postJson('views', photo.copies);

/** @type {(number: number, views: number) => Promise<void>} */
export const approveRequest = (number, views) => postJson('letters', { approve: { number, views } });

/** @type {(number: number) => Promise<void>} */
export const closeInboxItem = (number) => postJson('letters', { close: { number } });

/** @type {(number: number) => Promise<string>} Resolves to the file name. */
export const downloadOffer = (number) => post('fetch', { number });

/** @type {(number: number) => Promise<number>} */
export const getDownloadedBytes = (number) => get('fetch', { number });

/** @type {(file: File, terms: Terms) => Promise<Report & { image: string | null }>} */
export const encryptAndOffer = (file, { to = '', preview, keepLocation = false, restore = false }) =>
  post('lock', { name: file.name, to, preview, keep_location: String(keepLocation), restore: String(restore) }, { body: file });
