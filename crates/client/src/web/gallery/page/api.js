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
 * @property {string} name
 * @property {string | null} file The name of the encrypted file, if it is on this computer.
 * @property {string[]} albums
 * @property {number | null} modifiedAt
 * @property {number | null} expires
 * @property {string | null} previewPath
 *
 * @typedef {object} ReceivedFields
 * @property {false} isOwned
 * @property {string | null} owner Unknown if the user has no permission.
 * @property {ViewBalance | null} balance
 * @property {boolean} isPending Whether a view was spent but never displayed, so that reopening is free.
 * @property {boolean} wasDenied Whether the last view was denied. A late copy of that request may have spent a view since.
 *
 * @typedef {object} ActiveLink
 * @property {string | null} url Unknown if the link was created with other keys.
 * @property {string | null} album
 * @property {number} images The number of images that the link opens.
 * @property {number} until
 *
 * @typedef {object} Recipient
 * @property {string} id
 * @property {string} name
 * @property {string} image The encrypted version that the recipient can open. Each link has its own.
 * @property {ViewBalance} balance
 * @property {boolean} isLink
 * @property {ActiveLink | null} link
 *
 * @typedef {{ isOwned: true, recipients: Recipient[], versions: { image: string, entries: number }[] }} OwnedFields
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
 * @typedef {{ file: string, already_encrypted: boolean, location_removed: boolean, is_offered: boolean, warnings: string[] }} SharedImage
 * @typedef {{ url: string, image_count: number, warnings: string[], failures: { name: string, error: string }[] }} CreatedLink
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

/** @type {(route: string, body: object) => Promise<any>} */
const postJson = (route, body) => post(route, {}, { headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) });

/** @param {string} image */
const unnamed = (image) => `photo ${image.slice(0, 12)}`;

/** @type {(json: any) => Omit<BasePhoto, 'name' | 'previewPath'>} */
const parsePhoto = ({ image, file, albums, changed, expires }) => ({ id: image, file, albums, modifiedAt: changed, expires });

/** @type {(limit?: number) => Promise<ReceivedPhoto[]>} */
export const listReceived = async (limit) => (await get('pictures', { first: limit })).map((/** @type {any} */ json) => ({
  ...parsePhoto(json),
  isOwned: false,
  name: json.name ?? json.file.replace(/^locked_/, ''),
  previewPath: json.has_preview ? path('preview', { image: json.image }) : null,
  owner: json.owner,
  balance: json.right,
  isPending: json.is_unseen,
  wasDenied: json.was_denied,
}));

/** @type {(json: any) => Recipient} */
const parseRecipient = ({ id, name, image, right, is_link: isLink, link }) => ({ id, name, image, balance: right, isLink, link });

/** @type {() => Promise<OwnedPhoto[]>} */
export const listOwned = async () => (await get('own')).map((/** @type {any} */ json) => ({
  ...parsePhoto(json),
  isOwned: true,
  name: json.name ?? unnamed(json.image),
  previewPath: path('preview-of-own', { image: json.image }),
  recipients: json.readers.map(parseRecipient),
  versions: json.locked,
}));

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
    name: picture ?? unnamed(image),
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

/** @type {(image: string, recipient: string) => Promise<string | null>} */
export const grantView = (image, recipient) => post('give', { image, reader: recipient });

/** @type {(image: string, recipient: string) => Promise<string | null>} Returns a note about the photos that closed too. */
export const revokeViews = (image, recipient) => post('take-back', { image, reader: recipient });

/** @type {(photo: OwnedPhoto) => Promise<{ who: string, at: number, leased: number | null }[]>} */
export async function getViewHistory(photo) {
  const histories = await Promise.all(photo.versions.map((version) => get('views', version)));
  return histories.flat().sort((a, b) => b.at - a.at);
}

/** @type {(number: number, views: number) => Promise<void>} */
export const approveRequest = (number, views) => postJson('letters', { approve: { number, views } });

/** @type {(number: number) => Promise<void>} */
export const closeInboxItem = (number) => postJson('letters', { close: { number } });

/** @type {(number: number) => Promise<string>} Resolves to the file name. */
export const downloadOffer = (number) => post('fetch', { number });

/** @type {(number: number) => Promise<number>} */
export const getDownloadedBytes = (number) => get('fetch', { number });

/** @type {(file: File, quotas: string, preview: string | undefined, keepLocation: boolean) => Promise<SharedImage>} */
export const encryptAndOffer = (file, quotas, preview, keepLocation) =>
  post('lock', { name: file.name, to: quotas, preview, keep_location: String(keepLocation) }, { body: file });

/** @type {(source: File | OwnedPhoto) => Promise<number>} Resolves to a number for `createLink`. */
export const stageLinkImage = (source) =>
  (source instanceof File ? post('copy', { name: source.name }, { body: source }) : post('copy', { image: source.id }));

/** @type {(staged: number[], terms: { name: string, views: number | null, days: number, title?: string, preview?: string }) => Promise<CreatedLink>} */
export const createLink = (staged, terms) => postJson('link', { copies: staged, ...terms });
