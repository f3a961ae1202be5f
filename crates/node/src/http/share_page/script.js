// What a link opens. Its secret stands behind `#`, which browsers send to nobody. From it follow the token, by which the cluster knows the link,
// and the key of the list, which has a key for each picture. The cluster has the other key, and gives it for a view. That is asked for last, when
// everything else is here, so that nothing that breaks off is counted.
const subtle = globalThis.crypto?.subtle;
const by = (id) => document.getElementById(id);
const nothing = new Uint8Array(0);
const HOUR = 3_600_000;

// An error whose text is for people.
class Says extends Error {
  constructor(text, code) {
    super(text);
    this.code = code;
  }
}

async function derive(secret, salt, purpose, bytes) {
  const key = await subtle.importKey('raw', secret, 'HKDF', false, ['deriveBits']);
  const from = { name: 'HKDF', hash: 'SHA-256', salt, info: new TextEncoder().encode(purpose) };
  return new Uint8Array(await subtle.deriveBits(from, key, 8 * bytes));
}

async function decrypt(key, iv, additionalData, locked) {
  const imported = await subtle.importKey('raw', key, 'AES-GCM', false, ['decrypt']);
  return new Uint8Array(await subtle.decrypt({ name: 'AES-GCM', iv, additionalData }, imported, locked));
}

const openSecond = (key, nonce, file) => decrypt(key, nonce, nothing, file).catch(() => {
  throw new Says('The download was corrupted. No view was used. Please try again.');
});

const encode = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(''));
const decode = (code) => Uint8Array.from(atob(code.replace(/-/g, '+').replace(/_/g, '/')), (letter) => letter.charCodeAt(0));
const fromHex = (digits) => Uint8Array.from(digits.match(/../g), (byte) => parseInt(byte, 16));
const pause = (milliseconds) => new Promise((done) => setTimeout(done, milliseconds));

const link = {};
// The ids of views that the browser does not store.
const unstored = new Map();

// Asks the server. While it is busy or changes its leader, the same question is asked again.
async function ask(path, body) {
  const headers = { authorization: `Image-Cloud-Link ${link.token}` };
  const options = { method: body ? 'POST' : 'GET', headers, body: body && JSON.stringify(body) };
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(path, options).catch(() => null);
    if (response?.ok) return response;
    if (attempt < 12 && (!response || response.status >= 502)) {
      await pause(Math.min(200 * attempt, 2000));
      continue;
    }
    if (!response) throw new Says(`Cannot reach the server. Please try again. ${body ? 'Retrying will not use an extra view' : 'No view was used'}.`);
    const { code, detail } = await response.json().catch(() => ({}));
    const known = {
      not_found: 'This link has expired or was revoked. Ask the sender for a new one.',
      denied: 'You have no views left. Ask the sender for more, then open this link again.',
    };
    throw new Says(known[code] ?? `The server returned an error: ${detail ?? response.status}.`, code);
  }
}

async function download(file, tell = () => {}) {
  const response = await ask(`/kept/${file}`);
  const all = new Uint8Array(Number(response.headers.get('content-length')));
  let have = 0;
  for (const reader = response.body.getReader(); ; tell(Math.round((100 * have) / all.length))) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    if (done) break;
    all.set(value, have);
    have += value.length;
  }
  if (have < all.length) throw new Says('The connection was lost. No view was used. Please try again.');
  return all;
}

// The id of the view of a picture. It lasts an hour on this device, and is on the disk before anything is counted. So a reload, a closed tab or a
// crash costs nothing, and two tabs use the same view. `localStorage` is written seconds later, a strict transaction at once.
function viewOf(image, deed) {
  const fresh = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('');
  return new Promise((resolve, reject) => {
    const opening = indexedDB.open('views', 1);
    opening.onupgradeneeded = () => opening.result.createObjectStore('views');
    opening.onerror = () => reject(opening.error);
    opening.onsuccess = () => {
      const transaction = opening.result.transaction('views', 'readwrite', { durability: 'strict' });
      const views = transaction.objectStore('views');
      const key = link.token + image;
      let id = null;
      if (deed === 'forget') views.delete(key);
      else views.get(key).onsuccess = ({ target: { result: view } }) => {
        if (view && Date.now() - view.at < HOUR) id = view.id;
        else if (deed === 'begin') views.put({ id: (id = fresh()), at: Date.now() }, key);
      };
      transaction.oncomplete = () => {
        opening.result.close();
        resolve(id);
      };
      transaction.onerror = () => reject(transaction.error);
    };
  // Where nothing may be stored, the view lasts as long as this page.
  }).catch(() => {
    const key = link.token + image;
    if (deed === 'forget') unstored.delete(key);
    if (deed === 'begin' && !unstored.has(key)) unstored.set(key, fresh());
    return unstored.get(key) ?? null;
  });
}

// The sender chooses an image's name and declared type, so neither is trusted. These rules mirror `crates/image/src/file_name.rs`.
const FORMATS = [
  [/^\x89PNG\r\n\x1a\n/, 'image/png', 'png apng'],
  [/^\xff\xd8\xff/, 'image/jpeg', 'jpg jpeg jpe jfif mpo'],
  [/^RIFF.{4}WEBP/s, 'image/webp', 'webp'],
  [/^.{4}ftyp(.{4})*?avi[fs]/s, 'image/avif', 'avif avifs'],
  [/^.{4}ftyp(.{4})*?crx /s, 'image/x-canon-cr3', 'cr3'],
  [/^.{4}ftyp(.{4})*?(he[iv][cxms]|mif1|msf1)/s, 'image/heic', 'heic heif hif heics heifs'],
  [/^GIF8[79]a/, 'image/gif', 'gif'],
  [/^(II[*+U]\0|MM\0[*+]|IIR[OS]|MMOR)/, 'image/tiff', 'tif tiff dng nef nrw cr2 arw sr2 srf pef srw orf rw2 rwl 3fr fff iiq erf mef mos dcr kdc'],
  [/^FUJIFILMCCD-RAW /, 'image/x-fuji-raf', 'raf'],
  [/^BM.{12}[\x0c-\x7c]\0\0\0/s, 'image/bmp', 'bmp dib'],
  [/^(\xff\x0a|\0\0\0\x0cJXL \r\n\x87\n)/, 'image/jxl', 'jxl'],
].map(([signature, type, extensions]) => ({ signature, type, extensions: extensions.split(' ') }));
const MAX_STEM_BYTES = 200;

function formatOf(content) {
  const head = String.fromCharCode(...content.subarray(0, 64));
  return FORMATS.find(({ signature }) => signature.test(head)) ?? { type: 'application/octet-stream', extensions: ['bin'] };
}

const baseName = (path) => path.split(/[/\\]/).pop().replace(/[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff]/gu, '');

export function safeFileName(name, content) {
  const base = baseName(name);
  const [, before, suffix = ''] = base.match(/^(.*)\.([^.]*)$/) ?? [];
  const hasSuffix = ({ extensions }) => extensions.includes(suffix.toLowerCase());
  const format = formatOf(content);
  const full = (FORMATS.some(hasSuffix) ? before : base).replace(/[<>:"|?*]/g, '_').replace(/^[-.\s]+/, '');
  const { read } = new TextEncoder().encodeInto(full, new Uint8Array(MAX_STEM_BYTES));
  const stem = full.slice(0, read).replace(/[.\s]+$/, '') || 'image';
  const isWindowsDevice = /^(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\.|$)/i.test(stem);
  return `${isWindowsDevice ? '_' : ''}${stem}.${hasSuffix(format) ? suffix : format.extensions[0]}`;
}

const times = (number) => (number === 1 ? 'once' : `${number} times`);
const more = (number) => (number === 1 ? 'once more' : `${number} more times`);
const until = () => new Date(link.until).toLocaleDateString(undefined, { weekday: 'long', day: 'numeric', month: 'long' });

// One picture: its text, its button, and later the picture itself.
function card(picture, left, alone) {
  const [item, says, button] = ['li', 'p', 'button'].map((name) => document.createElement(name));
  const say = (text) => { says.textContent = text; };
  const counts = picture.counts;
  const may = (words) => (counts ? `You can view this photo ${words}, until ${until()}.` : `You can view this photo until ${until()}.`);
  says.setAttribute('role', 'status');
  button.textContent = 'View photo';
  const none = counts ? 'You have no views left. Ask the sender for more, then open this link again.' : 'The sender revoked access to this photo.';
  say(left === 0 ? none : may(times(left)));
  if (!alone) item.append(Object.assign(document.createElement('h2'), { textContent: baseName(picture.name) }));
  item.append(says, button);

  const show = async () => {
    const locked = await download(picture.file, (percent) => say(`Downloading photo: ${percent}%. No view has been used yet.`));
    // The second lock has a key of its own for each picture, so the nonce is always the same.
    const inner = await openSecond(decode(picture.key), new Uint8Array(12), locked);
    const view = new DataView(inner.buffer, inner.byteOffset);
    const [bytes, length] = [view.getUint32(85), view.getUint32(89)];
    const header = inner.subarray(0, length);
    const answer = await (await ask('/view', { header: encode(header), id: await viewOf(picture.image, 'begin') })).json();
    const keys = await derive(decode(answer.key), fromHex(answer.image), 'image-cloud payload v1', 44);
    const original = await decrypt(keys.subarray(0, 32), keys.subarray(32), header, inner.subarray(length, length + bytes + 16));
    const drawn = document.createElement('img');
    const address = URL.createObjectURL(new Blob([original], { type: formatOf(original).type }));
    drawn.src = address;
    drawn.alt = picture.name;
    const next = answer.left === 0 ? 'This was your last view.' : may(more(answer.left));
    const isDrawn = await drawn.decode().then(() => true, () => false);
    if (isDrawn) item.prepend(drawn);
    say(isDrawn ? next : `Your browser cannot display this photo. Save it and open it in another app. ${next}`);
    if (!isDrawn || !counts) {
      const save = document.createElement('a');
      Object.assign(save, { href: address, download: safeFileName(picture.name, original), className: 'save', textContent: 'Save photo' });
      item.append(save);
    }
    button.remove();
  };
  button.onclick = async () => {
    // A second tap finds the button disabled.
    button.disabled = true;
    try {
      await show();
    } catch (error) {
      // The view was spent more than an hour ago, by the cluster's clock.
      if (error.code === 'forgotten') await viewOf(picture.image, 'forget');
      say(error instanceof Says ? error.message : `Something went wrong: ${error.message}`);
      button.disabled = false;
    }
  };
  // Whoever comes back sees the picture again: the view lasts an hour.
  viewOf(picture.image, 'look').then((id) => {
    if (id) button.click();
    else if (left === 0) button.remove();
    else if (alone) button.focus({ focusVisible: false });
  });
  return item;
}

async function begin() {
  if (!globalThis.isSecureContext) {
    throw new Says('This page requires a secure (https://) link. Please let the sender know.');
  }
  if (!subtle) throw new Says('Your browser is too old to open this photo. Please try another browser.');
  // Some mail programs write `#` as %23.
  const code = (location.hash || decodeURIComponent(location.pathname)).split('#')[1] ?? '';
  if (!/^[\w-]{22}$/.test(code)) {
    throw new Says('This link is incomplete. Open it from the original message, or ask the sender to resend it.');
  }
  const secret = decode(code);
  link.token = encode(await derive(secret, nothing, 'image-cloud link token v1', 32));
  const look = await (await ask('/look')).json();
  link.until = look.until;
  const key = await derive(secret, nothing, 'image-cloud link list v1', 32);
  // A link that grows has several lists in turn, each with its nonce in front.
  const listed = await download(look.list);
  const list = JSON.parse(new TextDecoder().decode(await openSecond(key, listed.subarray(0, 12), listed.subarray(12))));
  // An image that was removed from the link keeps only its id in the list.
  const pictures = list.pictures.filter((picture) => picture.key);
  by('title').textContent = `${list.from} sent you ${pictures.length === 1 ? 'a photo' : `${pictures.length} photos`}`;
  by('to').textContent = `For ${list.to}`;
  by('says').textContent = pictures.length === 0 ? 'All photos were removed from this link.' : '';
  by('pictures').replaceChildren(...pictures.map((picture) => card(picture, look.left[picture.image] ?? 0, pictures.length === 1)));
}

const start = () => begin().catch((error) => {
  by('says').textContent = error instanceof Says ? error.message : `Something went wrong: ${error.message}`;
});
// A link in the same tab changes only what stands behind `#`.
addEventListener('hashchange', start);
start();
