// @ts-check
// Lazy thumbnails. Only those near the viewport are loaded and decoded, since 1,000 bitmaps take about 500 MiB.
// Thumbnails are previews, which never spend a view.
import { getPreview } from './api.js';
import { element } from './common.js';

/** Leaves some of the browser's six connections for the viewer and for actions. */
const MAX_CONCURRENT_LOADS = 3;
const MAX_CACHED_PREVIEWS = 300;
/** A blurred preview is 16 pixels on its longer side. */
const MAX_BLURRED_PIXELS = 16;

/** @type {Map<string, Promise<Blob | null>>} Previews by path, least recently used first. */
const cache = new Map();
/** @type {Set<HTMLElement>} */
const nearViewport = new Set();
/** @type {Set<HTMLElement>} The thumbnails near the viewport that have not started loading. */
const queue = new Set();
let activeLoads = 0;

/**
 * Resolves to `null` if there is no preview or it cannot be loaded.
 * @param {string} path
 */
export function loadPreview(path) {
  const preview = cache.get(path) ?? getPreview(path).catch(() => {
    cache.delete(path);
    return null;
  });
  cache.delete(path);
  cache.set(path, preview);
  if (cache.size > MAX_CACHED_PREVIEWS) cache.delete(cache.keys().next().value);
  return preview;
}

const observer = new IntersectionObserver((entries) => {
  for (const { isIntersecting, target } of entries) {
    const thumbnail = /** @type {HTMLElement} */ (target);
    if (isIntersecting) [nearViewport, queue].forEach((set) => set.add(thumbnail));
    else release(thumbnail);
  }
  loadQueued();
}, { rootMargin: '300px' });

/** @param {HTMLElement} thumbnail */
function release(thumbnail) {
  nearViewport.delete(thumbnail);
  queue.delete(thumbnail);
  // This frees the bitmap immediately, unlike removing an <img>.
  const canvas = thumbnail.querySelector('canvas');
  if (canvas) Object.assign(canvas, { width: 1, height: 1 }).getContext('bitmaprenderer')?.transferFromImageBitmap(null);
  thumbnail.replaceChildren();
}

function loadQueued() {
  for (const thumbnail of queue) {
    if (activeLoads === MAX_CONCURRENT_LOADS) return;
    queue.delete(thumbnail);
    activeLoads += 1;
    draw(thumbnail).catch(() => thumbnail.classList.add('missing')).finally(() => {
      activeLoads -= 1;
      loadQueued();
    });
  }
}

/** @param {HTMLElement} thumbnail */
async function draw(thumbnail) {
  const preview = await loadPreview(thumbnail.dataset.path ?? '');
  thumbnail.classList.toggle('missing', !preview);
  if (!preview || !nearViewport.has(thumbnail)) return;
  const bitmap = await createImageBitmap(preview);
  if (nearViewport.has(thumbnail)) {
    const { width, height } = bitmap;
    const canvas = element('canvas', { width, height, class: Math.max(width, height) <= MAX_BLURRED_PIXELS && 'blurred' });
    canvas.getContext('bitmaprenderer')?.transferFromImageBitmap(bitmap);
    thumbnail.replaceChildren(canvas);
  }
  bitmap.close();
}

/**
 * Creates a square thumbnail, which loads when it nears the viewport.
 * @param {string | null} path
 */
export function createThumbnail(path) {
  const thumbnail = element('span', { class: path ? 'thumbnail' : 'thumbnail missing', 'data-path': path });
  if (path) observer.observe(thumbnail);
  return thumbnail;
}
