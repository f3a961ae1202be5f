// @ts-check
// A link to one photo: a sentence, a button, and then the photo.

import { UNSUPPORTED_AFTER_VIEW, UNSUPPORTED_BEFORE_VIEW, element, formatDate, imageUrl, moreTimes, progressText, saveLink, times } from './elements.js';
import { baseName, canDisplay, loadImage } from './formats.js';
import { NO_VIEWS_LEFT, RETRY_AFTER_DENIAL, errorText, toBase64 } from './link.js';

/** A photo with a greater ratio of height to width, such as a long screenshot, fills the width and scrolls. */
const MAX_SINGLE_RATIO = 2.5;

/**
 * @param {HTMLElement} list
 * @param {import('./link.js').Album} album
 * @param {import('./views.js').ViewJournal} journal
 */
export async function showSinglePhoto(list, { photos: [photo], expiry }, journal) {
  /** @param {string} count */
  const terms = (count) => `You can view this photo ${photo.isCounted ? `${count}, ` : ''}until ${formatDate(expiry)}.`;
  const isSupported = !photo.isCounted || (await canDisplay(photo.type));
  const status = element('p', {}, `${terms(times(photo.viewsLeft))} ${isSupported ? '' : UNSUPPORTED_BEFORE_VIEW}`);
  status.setAttribute('role', 'status');
  const button = element('button', { className: 'action' }, isSupported ? 'View photo' : 'Use a view to save it');
  const preview = element('div', { className: 'preview' });
  const item = element('li', { className: 'single' }, status, button);
  list.replaceChildren(item);

  if (photo.thumbnail) {
    const [width, height] = photo.dimensions ?? [3, 2];
    preview.style.aspectRatio = `${width} / ${height}`;
    item.prepend(preview);
    journal.link.loadThumbnail(photo).then((jpeg = new Uint8Array(0)) => {
      preview.style.backgroundImage = `url("data:image/jpeg;base64,${toBase64(jpeg)}")`;
    }, () => preview.remove());
  }

  const open = async () => {
    const sealed = await journal.link.download(photo, { onProgress: (bytes) => status.replaceChildren(progressText(photo, bytes)) });
    const file = await journal.open(photo, sealed);
    const [image, url] = [element('img', { alt: baseName(photo.name) }), imageUrl(file)];
    const isDisplayed = await loadImage(image, url);
    image.classList.toggle('tall', image.naturalHeight > MAX_SINGLE_RATIO * image.naturalWidth);
    const remaining = photo.viewsLeft === 0 ? 'This was your last view.' : terms(moreTimes(photo.viewsLeft));
    status.textContent = isDisplayed ? remaining : `${UNSUPPORTED_AFTER_VIEW} ${remaining}`;
    preview.remove();
    button.remove();
    if (isDisplayed) item.prepend(image);
    if (!isDisplayed || !photo.isCounted) item.append(Object.assign(saveLink(photo, file, url, 'Save photo'), { className: 'action' }));
  };
  button.onclick = () => {
    button.disabled = true;
    open().catch((error) => {
      status.textContent = errorText(error);
      button.disabled = false;
    });
  };

  if (journal.has(photo)) {
    button.click();
  } else if (photo.viewsLeft === 0 && journal.wasDenied(photo)) {
    status.textContent = RETRY_AFTER_DENIAL;
    button.textContent = 'Try again';
  } else if (photo.viewsLeft === 0) {
    status.textContent = NO_VIEWS_LEFT;
    button.remove();
  } else {
    button.focus(/** @type {FocusOptions} */ ({ focusVisible: false }));
  }
}
