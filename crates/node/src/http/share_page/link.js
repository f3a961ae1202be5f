// @ts-check
// The share link protocol. The secret in the URL fragment yields the token, which identifies the link to the cluster, and
// the key of the manifest, which holds the outer key of each photo. The cluster releases a photo's inner key for one view.
// That key is requested last, so that an interrupted download costs nothing. `sharing/link_manifest.rs` defines the formats.

const MAX_ATTEMPTS = 12;
/** A request is retried after this long without data, so that a proxy can choose another node. */
const STALL_TIMEOUT_MS = 15_000;
/** An unlimited link starts with a million views of each photo. */
const MIN_UNLIMITED_VIEWS = 500_000;
const NONCE_BYTES = 12;
const TAG_BYTES = 16;
const NO_BYTES = new Uint8Array(0);
export const NO_VIEWS_LEFT = 'You have no views left. Ask the sender for more, then open this link again.';
export const RETRY_AFTER_DENIAL = 'You had no views left last time. If the sender has added one since, try again.';

/**
 * @typedef {{ kind: 'sharp' | 'blurred', offset: number, size: number, key?: string }} Thumbnail
 * @typedef {object} ManifestEntry
 * @property {string} image The image ID.
 * @property {string} file The hash of the blob.
 * @property {string} key Empty if the photo was removed.
 * @property {string} name
 * @property {string} type The media type, as declared by the sender.
 * @property {boolean} counts
 * @property {number} [size]
 * @property {[number, number]} [dimensions]
 * @property {Thumbnail[]} [thumbnails]
 * @typedef {ManifestEntry & { viewsLeft: number, isCounted: boolean, thumbnail?: Thumbnail }} Photo
 * @typedef {{ sender: string, recipient: string, title?: string, expiry: Date, photos: Photo[], hasRevoked: boolean }} Album
 * @typedef {{ body?: object, signal?: AbortSignal, onProgress?: (bytes: number) => void }} RequestOptions
 */

/** An error whose message is written for the recipient. */
export class LinkError extends Error {
  /**
   * @param {string} message
   * @param {string} [code] The node's problem code, or `unreachable`.
   */
  constructor(message, code) {
    super(message);
    this.code = code;
  }
}

/** @param {unknown} error */
export const errorCode = (error) => (error instanceof LinkError ? error.code : undefined);
/** @param {unknown} error */
export const errorText = (error) => (error instanceof LinkError ? error.message : `Something went wrong: ${error}`);
/** @param {number} milliseconds */
export const sleep = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));
/** @param {Uint8Array} bytes */
export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(''));
/** @param {string} text */
const fromBase64 = (text) => Uint8Array.from(atob(text.replace(/-/g, '+').replace(/_/g, '/')), (char) => char.charCodeAt(0));
/** @param {string} text */
const fromHex = (text) => Uint8Array.from(text.match(/../g) ?? [], (byte) => parseInt(byte, 16));
/** @param {Uint8Array} bytes */
const parseJson = (bytes) => JSON.parse(new TextDecoder().decode(bytes));

/** @type {(secret: Uint8Array, salt: Uint8Array, purpose: string, length: number) => Promise<Uint8Array>} */
const deriveKey = async (secret, salt, purpose, length) => {
  const key = await crypto.subtle.importKey('raw', secret, 'HKDF', false, ['deriveBits']);
  const parameters = { name: 'HKDF', hash: 'SHA-256', salt, info: new TextEncoder().encode(purpose) };
  return new Uint8Array(await crypto.subtle.deriveBits(parameters, key, 8 * length));
};

/** @type {(parameters: AesGcmParams | AesCtrParams, key: Uint8Array, ciphertext: Uint8Array) => Promise<Uint8Array>} */
const decrypt = async (parameters, key, ciphertext) => {
  const imported = await crypto.subtle.importKey('raw', key, parameters.name, false, ['decrypt']);
  return new Uint8Array(await crypto.subtle.decrypt(parameters, imported, ciphertext).catch(() => {
    throw new LinkError('The download was corrupted. Please try again.');
  }));
};

/** @type {(key: Uint8Array, sealed: Uint8Array) => Promise<Uint8Array>} */
const decryptWithNonce = (key, sealed) => decrypt({ name: 'AES-GCM', iv: sealed.subarray(0, NONCE_BYTES) }, key, sealed.subarray(NONCE_BYTES));

/** @type {(url: string, init: RequestInit, options: RequestOptions) => Promise<{ status: number, bytes: Uint8Array }>} */
const fetchOnce = async (url, init, { signal, onProgress }) => {
  const controller = new AbortController();
  const abort = () => controller.abort();
  let timer = setTimeout(abort, STALL_TIMEOUT_MS);
  signal?.addEventListener('abort', abort);
  try {
    const response = await fetch(url, { ...init, signal: controller.signal });
    // `Content-Length` is not the size of the body if a proxy compresses it.
    const chunks = [];
    let length = 0;
    for (const reader = response.body?.getReader(); reader; ) {
      const { value } = await reader.read();
      if (!value) break;
      clearTimeout(timer);
      timer = setTimeout(abort, STALL_TIMEOUT_MS);
      chunks.push({ value, offset: length });
      length += value.length;
      onProgress?.(length);
    }
    const bytes = new Uint8Array(length);
    for (const { value, offset } of chunks) bytes.set(value, offset);
    return { status: response.status, bytes };
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', abort);
  }
};

/** @type {(status: number, body: Uint8Array) => LinkError} */
const responseError = (status, body) => {
  /** @type {{ code?: string, detail?: string }} */
  let problem = {};
  try {
    problem = parseJson(body) ?? {};
  } catch {
    // A proxy's error page is not JSON.
  }
  const { code, detail } = problem;
  if (code === 'not_found') return new LinkError('This link has expired or was revoked. Ask the sender for a new one.', code);
  return new LinkError(code === 'denied' ? NO_VIEWS_LEFT : `The server returned an error: ${detail ?? status}.`, code);
};

export class ShareLink {
  /** Returns the link in the address bar. */
  static async fromLocation() {
    if (!isSecureContext) throw new LinkError('This page requires a secure (https://) link. Please let the sender know.');
    // Some email clients encode `#` as %23, and many include the punctuation that follows a link.
    const secret = `${location.hash} ${location.pathname}`.match(/(?:#|%23)([\w-]{22})/)?.[1];
    if (!secret) throw new LinkError('This link is incomplete. Open it from the original message, or ask the sender to resend it.');
    /** @param {string} purpose */
    const derive = (purpose) => deriveKey(fromBase64(secret), NO_BYTES, purpose, 32);
    const baseUrl = location.origin + location.pathname.split('%23')[0].replace(/\/?$/, '/');
    return new ShareLink(baseUrl, toBase64(await derive('image-cloud link token v1')), await derive('image-cloud link list v1'));
  }

  /**
   * @param {string} baseUrl
   * @param {string} token
   * @param {Uint8Array} manifestKey
   */
  constructor(baseUrl, token, manifestKey) {
    this.baseUrl = baseUrl;
    this.token = token;
    this.manifestKey = manifestKey;
  }

  /**
   * Returns a response body. Retries while the node is busy or down, or if the connection breaks.
   * @param {string} path
   * @param {RequestOptions} options
   */
  async request(path, options = {}) {
    const { body, signal } = options;
    const init = { method: body ? 'POST' : 'GET', headers: { authorization: `Image-Cloud-Link ${this.token}` }, body: JSON.stringify(body) };
    for (let attempt = 1; attempt <= MAX_ATTEMPTS && !signal?.aborted; attempt++) {
      const response = await fetchOnce(this.baseUrl + path, init, options).catch(() => null);
      if (response?.status === 200) return response.bytes;
      const isTemporary = !response || [429, 502, 503, 504].includes(response.status);
      if (!isTemporary) throw responseError(response.status, response.bytes);
      await sleep(Math.min(200 * attempt, 2000));
    }
    const cost = body ? 'Retrying will not use an extra view' : 'No view was used';
    throw new LinkError(`Cannot reach the server. Please try again. ${cost}.`, 'unreachable');
  }

  /**
   * Returns the link's photos in natural order. Costs no view.
   * @returns {Promise<Album>}
   */
  async loadAlbum(attemptsLeft = 3) {
    const status = parseJson(await this.request('look'));
    let sealed;
    try {
      sealed = await this.request(`kept/${status.list}`);
    } catch (error) {
      // The sender may have replaced the manifest between the two requests.
      if (errorCode(error) !== 'not_found' || attemptsLeft === 1) throw error;
      return sleep(300).then(() => this.loadAlbum(attemptsLeft - 1));
    }
    /** @type {{ from: string, to: string, title?: string, pictures: ManifestEntry[] }} */
    const manifest = parseJson(await decryptWithNonce(this.manifestKey, sealed));
    const listed = manifest.pictures.filter((entry) => entry.key);
    const revoked = new Set(status.revoked);
    const photos = listed.filter((entry) => !revoked.has(entry.image)).map((entry) => {
      const viewsLeft = status.left[entry.image] ?? 0;
      // `client quota` can limit a photo's views without changing the manifest.
      const isCounted = entry.counts || viewsLeft < MIN_UNLIMITED_VIEWS;
      const thumbnail = isCounted === entry.counts ? entry.thumbnails?.find(({ key }) => key) : undefined;
      return { ...entry, viewsLeft, isCounted, thumbnail };
    });
    const { compare } = new Intl.Collator('en', { numeric: true });
    /** @param {Photo} photo */
    const stem = (photo) => photo.name.replace(/\.[^.]*$/, '');
    photos.sort((a, b) => compare(stem(a), stem(b)));
    const { from: sender, to: recipient, title } = manifest;
    return { sender, recipient, title, expiry: new Date(status.until), photos, hasRevoked: photos.length < listed.length };
  }

  /**
   * Returns the JPEG thumbnail that the sender allowed, if any. Costs no view.
   * @param {Photo} photo
   */
  async loadThumbnail({ file, key, thumbnail }) {
    if (!thumbnail?.key) return undefined;
    const response = await this.request(`kept/${file}?from=${thumbnail.offset}`);
    const ciphertext = response.subarray(0, thumbnail.size);
    // AES-GCM is AES-CTR with the nonce, which is zero here, followed by a block counter that starts at 2.
    const counter = new Uint8Array(16);
    new DataView(counter.buffer).setUint32(NONCE_BYTES, 2 + thumbnail.offset / 16);
    const sealed = await decrypt({ name: 'AES-CTR', counter, length: 32 }, fromBase64(key), ciphertext);
    return decryptWithNonce(fromBase64(thumbnail.key), sealed);
  }

  /**
   * Downloads a photo and removes its outer encryption. Costs no view.
   * @param {Photo} photo
   * @param {RequestOptions} options
   */
  async download(photo, options) {
    const blob = await this.request(`kept/${photo.file}`, options).catch((error) => {
      const isGone = errorCode(error) === 'not_found' || errorCode(error) === 'denied';
      throw isGone ? new LinkError('This photo is no longer available. Ask the sender for a new link.', 'not_found') : error;
    });
    // Each blob has a key of its own, so the nonce is constant.
    return decrypt({ name: 'AES-GCM', iv: new Uint8Array(NONCE_BYTES) }, fromBase64(photo.key), blob);
  }

  /**
   * Spends a view, unless `viewId` already did, and returns the image file.
   * @param {Photo} photo
   * @param {Uint8Array} sealed The result of `download`.
   * @param {string} viewId
   */
  async spendView(photo, sealed, viewId) {
    const fields = new DataView(sealed.buffer, sealed.byteOffset);
    const [payloadBytes, headerBytes] = [fields.getUint32(85), fields.getUint32(89)];
    const header = sealed.subarray(0, headerBytes);
    const view = parseJson(await this.request('view', { body: { header: toBase64(header), id: viewId } }));
    photo.viewsLeft = view.left;
    const keys = await deriveKey(fromBase64(view.key), fromHex(view.image), 'image-cloud payload v1', 32 + NONCE_BYTES);
    const payload = sealed.subarray(headerBytes, headerBytes + payloadBytes + TAG_BYTES);
    return decrypt({ name: 'AES-GCM', iv: keys.subarray(32), additionalData: header }, keys.subarray(0, 32), payload);
  }
}
