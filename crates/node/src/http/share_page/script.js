// @ts-check
// The share page's entry point.

import { AlbumPage } from './album.js';
import { formatDate, times } from './elements.js';
import { ShareLink, errorText } from './link.js';
import { showSinglePhoto } from './single.js';
import { ViewJournal } from './views.js';

/** @param {string} id */
const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {import('./link.js').Album} album */
function albumTerms({ photos, expiry }) {
  const counted = photos.filter((photo) => photo.isCounted);
  const available = `Available until ${formatDate(expiry)}.`;
  if (counted.length === 0) return available;
  const { viewsLeft } = counted[0];
  const isUniform = viewsLeft > 0 && photos.every((photo) => photo.viewsLeft === viewsLeft);
  return `${isUniform ? `You can view each photo ${times(viewsLeft)}` : 'Views are limited'}. ${available}`;
}

async function showLink() {
  const link = await ShareLink.fromLocation();
  const journal = new ViewJournal(link);
  const [album] = await Promise.all([link.loadAlbum(), journal.load()]);
  const { sender, recipient, title, photos } = album;
  const greeting = `${sender} sent you ${photos.length === 1 ? 'a photo' : `${photos.length} photos`}`;
  document.title = byId('title').textContent = title || (photos.length > 0 ? greeting : `Photos from ${sender}`);
  byId('recipient').textContent = `For ${recipient}`;
  byId('summary').textContent = title ? greeting : '';
  if (photos.length === 0) {
    byId('summary').textContent = album.hasRevoked ? 'The sender revoked access to this link’s photos.' : 'All photos were removed from this link.';
  } else if (photos.length === 1) {
    await showSinglePhoto(byId('photos'), album, journal);
  } else {
    byId('terms').textContent = albumTerms(album);
    new AlbumPage(byId('photos'), photos, journal);
  }
}

// Opening another link in the same tab changes only the fragment.
addEventListener('hashchange', () => location.reload());
showLink().catch((error) => byId('summary').replaceChildren(errorText(error)));
