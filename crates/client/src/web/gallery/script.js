
const byId = (id) => document.getElementById(id);
const count = (number, one, many) => `${number} ${number === 1 ? one : many}`;
const views = (number) => count(number, 'view', 'views');
const mebibytes = (bytes) => `${(bytes / 2 ** 20).toFixed()} MiB`;
const when = (date) => new Date(date).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });
const until = (date) => (date == null ? null : element('p', { class: 'soft' }, `Expires ${when(date)}`));

// Shows the result of an action, which screen readers announce.
function say(text, isBad = false) {
  byId('news').textContent = text;
  byId('news').className = isBad ? 'bad' : '';
}

const words = (error) =>
  error instanceof TypeError ? 'Cannot reach the gallery. Restart `client serve` and open the URL that it prints' : error.message;
const fail = (error) => say(words(error), true);

// A key that is held down presses a button once, not again and again.
addEventListener('keydown', (event) => {
  if (event.repeat && ['Enter', ' '].includes(event.key) && event.target.matches('button')) event.preventDefault();
}, true);

// Makes a button that ignores further clicks while its action runs. It is not disabled meanwhile, so it keeps the focus.
function button(text, deed, attributes = {}) {
  const onclick = async () => {
    if (made.hasAttribute('aria-busy')) return;
    made.setAttribute('aria-busy', true);
    try {
      await deed();
    } catch (error) {
      fail(error);
    }
    made.removeAttribute('aria-busy');
  };
  const made = element('button', { type: 'button', ...attributes, onclick });
  made.append(text);
  return made;
}

// Why some of several pictures failed. Those with the same reason share a sentence, and only the first reasons are told.
const MOST_REASONS = 3;
class Reasons {
  number = 0;
  names = new Map();
  add(error, name) {
    // Which node has refused, and at which attempt, makes no other reason.
    const reason = words(error).replace(/( \(node \d+\))?(, \d+ attempts in [\d.]+ s)?$/, '');
    this.number += 1;
    this.names.set(reason, [...(this.names.get(reason) ?? []), name]);
  }
  sentences(done) {
    const told = [...this.names].slice(0, MOST_REASONS);
    const others = this.number - told.reduce((sum, [, names]) => sum + names.length, 0);
    const sentences = told.map(([reason, names]) => `${several(names)} ${names.length === 1 ? 'was' : 'were'} not ${done}: ${reason}.`);
    return others ? [...sentences, `${others} more failed for other reasons.`] : sentences;
  }
}
const several = (names) => (names.length < 3 ? names.join(' and ') : `${names[0]} and ${names.length - 1} more`);

// Draws a part of the page again if its data has changed. If the focus was in that part, moves it to the new button of the same name, else to
// the heading, because the focused element is gone.
const drawn = {};
async function load(part, draw, query = '') {
  const text = await (await call(part + query)).text();
  if (drawn[part] === text) return;
  drawn[part] = text;
  const before = document.activeElement;
  const [label, hadFocus, place] = [before.getAttribute('aria-label'), byId(part).contains(before), scrollY];
  byId(part).replaceChildren(...draw(JSON.parse(text)));
  find();
  if (!hadFocus) return;
  const same = label && byId(part).querySelector(`[aria-label="${CSS.escape(label)}"]`);
  (same || byId(`${part}-title`)).focus({ preventScroll: true });
  scrollTo(0, place);
}

// Hides the cards that do not have the words that were typed. The field is there if there are many cards.
const MANY_CARDS = 9;
function find() {
  const cards = [...document.querySelectorAll('li.card')];
  const wanted = byId('search').value.toLowerCase().split(' ').filter(Boolean);
  byId('search').hidden = cards.length < MANY_CARDS && !wanted.length;
  for (const card of cards) {
    card.hidden = !wanted.every((word) => card.dataset.words.toLowerCase().includes(word));
  }
  for (const album of document.querySelectorAll('li.album')) album.hidden = !album.querySelector('li.card:not([hidden])');
  byId('found').textContent = wanted.length && cards.every((card) => card.hidden) ? 'No photos match your search.' : '';
}
byId('search').addEventListener('input', find);

// The previews that are here by now, by the calls that get them. They are drawn only while their cards are in view, because a thousand drawn
// ones take half a gigabyte.
const previews = new Map();
const onView = new IntersectionObserver((entries) => {
  for (const { isIntersecting, target } of entries) {
    target.isInView = isIntersecting;
    if (!isIntersecting) {
      // A canvas without width leaves the memory at once, which a picture does not.
      if (target.firstChild) target.firstChild.width = 0;
      target.replaceChildren();
      continue;
    }
    const path = target.dataset.preview;
    if (!previews.has(path)) previews.set(path, call(path).then((answer) => answer.json()).catch(() => previews.delete(path) && {}));
    previews.get(path).then(({ preview }) => preview && target.isInView && fill(target, preview)).catch(() => {});
  }
}, { rootMargin: '300px' });

async function fill(frame, preview) {
  const jpeg = Uint8Array.from(atob(preview), (letter) => letter.charCodeAt(0));
  const picture = await createImageBitmap(new Blob([jpeg]));
  const { width, height } = picture;
  const canvas = element('canvas', { width, height });
  canvas.getContext('2d').drawImage(picture, 0, 0);
  picture.close();
  // A blurred preview is 16 pixels wide or high.
  frame.classList.toggle('blurred', width < 20);
  if (frame.isInView) frame.replaceChildren(canvas);
}

// The frame of a card, with the preview that this call gets. A click on it presses the card's button.
function frame(path) {
  const press = ({ currentTarget }) => currentTarget.parentElement.querySelector('[data-image], .main')?.click();
  const made = element('div', { class: 'frame', 'data-preview': path, onclick: press });
  if (path) onView.observe(made);
  return made;
}

const empty = (...text) => [element('li', { class: 'empty' }, ...text)];
const text = (...lines) => element('div', { class: 'text' }, ...lines);
const deeds = (...buttons) => element('div', { class: 'deeds' }, ...buttons);

// Draws the requests and offers that wait for this user and, folded behind them, those that wait for others.
let me;
let largest;
function letters({ user, name, letters, largest_bytes }) {
  [me, largest] = [user, largest_bytes];
  byId('user').textContent = name;
  document.title = `${name}'s gallery`;
  const mine = letters.filter((letter) => letter.from.id === me);
  const requests = letters.filter((letter) => letter.from.id !== me && letter.matter.request);
  const offers = letters.filter((letter) => letter.from.id !== me && letter.matter.offer);
  offers.sort((one, other) => byName(named(one), named(other)));
  const cards = requests.map(received);
  if (offers.length > 1) cards.push(allOffers(offers));
  if (offers.length > MOST_CARDS) cards.push(folded('offers', 'Show individual offers', offers.map(received)));
  else cards.push(...offers.map(received));
  if (!cards.length) cards.push(...empty('No pending requests or offers.'));
  if (mine.length) cards.push(folded('mine', `Waiting for ${count(mine.length, 'reply', 'replies')}`, mine.map(written)));
  return cards;
}

// If there are more offers than this, their cards are folded behind the one for all.
const MOST_CARDS = 12;

// The folded lists that the user has opened. They stay open when the inbox is drawn again.
const unfolded = new Set();
function folded(list, title, cards) {
  const ontoggle = ({ target }) => (target.open ? unfolded.add(list) : unfolded.delete(list));
  const details = element('details', { open: unfolded.has(list), ontoggle }, element('summary', {}, title), element('ul', {}, ...cards));
  return element('li', { class: 'others' }, details);
}

const named = (letter) => letter.picture ?? `photo ${letter.image.slice(0, 12)}`;
// Names may be written from right to left. `bdi` keeps them from turning the text around them.
const aside = (name) => element('bdi', {}, name);
const bold = (name) => element('bdi', { class: 'name' }, name);

async function answer(letter, said) {
  await call('letters', { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(letter) });
  say(said);
  await refresh();
}

// What was typed into a request, so that it stays when the inbox is drawn again.
const typed = new Map();
// The progress bars of running fetches, which also stay when the inbox is drawn again.
const bars = new Map();

const isThere = ({ presence, kept }) => Boolean(presence || kept);

// Fetches an offered picture, and returns the name of its file.
async function fetchOffer(letter) {
  const { number, matter } = letter;
  const bar = element('progress', { max: matter.offer.bytes, value: 0, 'aria-label': `Downloading ${named(letter)}` });
  bars.set(number, bar);
  byId(`letter-${number}`)?.append(bar);
  const look = async () => { bar.value = await (await call(`fetch?number=${number}`)).json(); };
  const watch = setInterval(() => look().catch(() => {}), 500);
  try {
    return await (await call(`fetch?number=${number}`, { method: 'POST' })).json();
  } finally {
    clearInterval(watch);
    bar.remove();
    bars.delete(number);
    // Draw the letter again even if it has not changed, so that its button can be pressed again.
    delete drawn.letters;
    await load('letters', letters).catch(fail);
  }
}

// The card of all offers together. Its button is off while they are fetched.
let areFetched = false;
function allOffers(offers) {
  const there = offers.filter(isThere);
  const owners = [...new Set(offers.map(({ from }) => from.name))].flatMap((name) => [', ', aside(name)]).slice(1);
  const now = there.length < offers.length ? `; ${there.length} available now` : '';
  const all = async () => {
    areFetched = true;
    const wanted = there.filter(({ number }) => !bars.has(number));
    const failed = new Reasons();
    const waiting = wanted.values();
    let begun = 0;
    const some = async () => {
      for (const letter of waiting) {
        begun += 1;
        say(`Downloading ${named(letter)} (${begun} of ${wanted.length})…`);
        await fetchOffer(letter).catch((error) => failed.add(error, named(letter)));
      }
    };
    // Three at a time leave the browser connections for the rest of the page.
    await Promise.all([some(), some(), some()]);
    areFetched = false;
    delete drawn.letters;
    await refresh();
    const here = wanted.length - failed.number;
    const fetched = here ? [`${count(here, 'photo', 'photos')} downloaded. No views were used.`] : [];
    say([...fetched, ...failed.sentences('downloaded')].join(' '), failed.number > 0);
  };
  return element('li', { class: 'waits' },
    text(element('p', {}, `You have been offered ${offers.length} photos`), element('p', { class: 'soft' }, 'from ', ...owners, now)),
    button('Download all', all, { class: 'main', disabled: areFetched || !there.length }));
}

function received(letter) {
  const { number, from, matter, left, presence, kept } = letter;
  const place = kept ? `Available until ${when(letter.until)}`
    : presence ? `${from.name} is online` : `${from.name} is offline. This offer expires ${when(letter.until)}`;
  if (matter.offer) {
    const get = async () => {
      say(`Downloading ${named(letter)} from ${from.name}…`);
      const file = await fetchOffer(letter);
      await refresh();
      say(`Downloaded ${file}. No views were used.`);
    };
    // What may be seen before lies behind the picture in the kept file.
    const hasMore = kept && kept.file.bytes > matter.offer.bytes + 16;
    return element('li', { class: 'waits card', id: `letter-${number}`, 'data-words': `${from.name} ${named(letter)}` },
      hasMore ? frame(`preview-of-offer?letter=${number}`) : null,
      text(element('p', {}, aside(from.name), ' wants to share ', bold(named(letter)), `, ${views(left ?? 0)}`),
        element('p', { class: 'soft' }, place)),
      deeds(button('Download', get, { class: 'main', disabled: !isThere(letter) || bars.has(number) }),
        button('Decline', () => answer({ close: { number } }, 'Offer declined.'))),
      bars.get(number));
  }
  const note = ({ target }) => typed.set(number, target.value);
  const wanted = element('input', { type: 'number', min: 1, max: 1000000, value: typed.get(number) ?? matter.request.views, oninput: note });
  const approve = async () => {
    if (!wanted.reportValidity()) return;
    const given = wanted.valueAsNumber;
    await answer({ approve: { number, views: given } }, `You gave ${from.name} ${views(given)} of ${named(letter)}.`);
  };
  return element('li', { class: 'waits' },
    text(element('p', {}, aside(from.name), ` requested ${views(matter.request.views)} of `, bold(named(letter)))),
    deeds(element('label', {}, 'Views', wanted), button('Approve', approve, { class: 'main' }),
      button('Deny', () => answer({ close: { number } }, 'Request denied.'))));
}

function written(letter) {
  const { number, matter, to } = letter;
  const says = matter.offer ? [aside(to?.name ?? 'The recipient'), ' has not downloaded '] : [`You requested ${views(matter.request.views)} of `];
  return element('li', {},
    text(element('p', {}, ...says, bold(named(letter))), element('p', { class: 'soft' }, `Expires ${when(letter.until)}`)),
    button('Withdraw', async () => {
      // The reader may have fetched the picture from somebody else: with the offer go the views.
      if (matter.offer && to) await call(`take-back?image=${letter.image}&reader=${to.id}`, { method: 'POST' });
      await answer({ close: { number } }, 'Withdrawn.');
    }));
}

// Names with numbers are in the order of the numbers.
const byName = (one, other) => one.localeCompare(other, undefined, { numeric: true });
// The pictures of the last day come first, and those of one day are in the order of their names, as in an album.
const day = ({ changed }) => new Date(changed).setHours(0, 0, 0, 0);
const inOrder = (one, other) => day(other) - day(one) || byName(one.name ?? one.file ?? '', other.name ?? other.file ?? '');

// Draws the locked pictures of others, those that this user may open first.
function pictures(found) {
  const isSpent = ({ right, is_unseen }) => !right?.left && !is_unseen;
  found.sort((one, other) => isSpent(one) - isSpent(other) || inOrder(one, other));
  return found.length ? inAlbums(found, picture) : empty('No shared photos yet.');
}

// Draws pictures as cards, and behind them the albums, each with its pictures.
function inAlbums(found, draw) {
  const albums = new Map();
  for (const one of found) {
    for (const album of one.albums) {
      const name = `${album}${one.owner ? `, from ${one.owner}` : ''}`;
      albums.set(name, [...(albums.get(name) ?? []), one]);
    }
  }
  const alone = found.filter((one) => !one.albums.length).map(draw);
  return alone.concat([...albums].map(([name, ones]) => {
    const title = element('h3', {}, aside(name), element('span', { class: 'soft' }, `, ${count(ones.length, 'photo', 'photos')}`));
    return element('li', { class: 'others album' }, title, element('ul', {}, ...ones.map(draw)));
  }));
}

function picture({ image, name, file: place, owner, right, expires, is_unseen, albums, has_preview }) {
  // `locked_` stands in front of the names of locked files.
  const file = name ?? place.replace(/^locked_/, '');
  const left = right?.left ?? 0;
  if (!left && !is_unseen) openable.delete(image);
  const ask = async () => {
    await call(`request?image=${image}&views=${right?.granted || 1}`, { method: 'POST' });
    say('Request sent to the owner.');
    await refresh();
  };
  return element('li', { class: 'card', 'data-words': `${file} ${owner ?? ''} ${albums.join(' ')}` },
    frame(has_preview && `preview?image=${image}`),
    text(element('p', { class: 'name' }, file),
      is_unseen ? element('p', {}, 'This photo was not displayed last time. Reopening will not use a view.') : null,
      element('p', {}, left ? `${views(left)} left` : right ? 'No views left' : 'No access', owner ? ', from ' : '', aside(owner ?? '')), until(expires)),
    left || is_unseen
      ? opener(image, file, left, is_unseen)
      : button('Request views', ask, { 'aria-label': `Request views of ${file}` }));
}

// Draws this user's own pictures. The first ones show at once who opened them.
function own(found) {
  found.sort(inOrder);
  const first = new Set(found.slice(0, 6));
  return found.length ? inAlbums(found, (one) => ownPicture(one, first.has(one))) : empty('You have not encrypted any photos yet.');
}

function ownPicture({ image, name, file, albums, expires, locked, readers }, isFirst) {
  const shown = name ?? `photo ${image.slice(0, 12)}`;
  const change = (deed, reader, said) => async () => {
    await call(`${deed}?image=${reader.image}&reader=${reader.id}`, { method: 'POST' });
    say(said);
    await refresh();
  };
  const often = ({ granted, left, is_revoked }) =>
    is_revoked ? 'access revoked' : granted === MOST_VIEWS ? 'unlimited views' : `${left} of ${views(granted)} left`;
  const reader = (one) => {
    const { name: who, right, url, is_link: isLink } = one;
    const isOver = isLink && !url;
    const may = right.left && !right.is_revoked && !isOver;
    const kind = isOver ? ' (inactive link)' : isLink ? ' (share link)' : '';
    const small = (text, deed, label) => button(text, deed, { class: 'small', 'aria-label': label });
    return element('p', { class: 'reader' }, element('span', {}, aside(who), `${kind}: ${isOver ? `opened ${count(right.spent, 'time', 'times')}` : often(right)}`),
      url ? small('Copy link', () => copyText(url), `Copy the link for ${who}`) : null,
      isOver || right.granted === MOST_VIEWS ? null : small('+1 view', change('give', one, `${who} has one more view of ${shown}.`), `Give ${who} one more view of ${shown}`),
      may ? small('Revoke', change('take-back', one, `${who} can no longer open ${shown}.`), `Revoke access to ${shown} for ${who}`) : null);
  };
  const opened = readers.reduce((sum, { right }) => sum + right.spent + right.leased, 0);
  const list = element('ol');
  const fill = async () => {
    const lists = await Promise.all(locked.map(async (one) => (await call(`views?image=${one.image}&entries=${one.entries}`)).json()));
    const found = lists.flat().sort((one, other) => other.at - one.at);
    list.replaceChildren(...found.map(({ who, at, leased }) =>
      element('li', {}, aside(who), `, ${when(at)}${leased ? `: reserved ${views(leased)} for offline use` : ''}`)));
  };
  const history = element('details', { ontoggle: ({ target }) => target.open && fill().catch(fail), open: isFirst },
    element('summary', {}, `Opened ${count(opened, 'time', 'times')}`), list);
  return element('li', { class: 'card', 'data-words': `${shown} ${albums.join(' ')} ${readers.map((one) => one.name).join(' ')}` },
    frame(`preview-of-own?image=${image}`),
    text(element('p', { class: 'name' }, shown), element('p', { class: 'soft' }, file ? `Encrypted as ${file}` : readers.some((one) => one.is_link) ? 'Shared by link only' : 'Encrypted file not found here')),
    file && deeds(opener(image, shown, null), button('Create link', () => askForLink([image]), { 'aria-label': `Create link to ${shown}` })),
    element('div', { class: 'wide' }, ...(readers.length ? readers.map(reader) : [element('p', {}, 'Not shared')]), until(expires)),
    opened ? history : null);
}

// The number of views that stands for "as often as they like".
const MOST_VIEWS = 1_000_000;

async function copyText(text) {
  await navigator.clipboard.writeText(text);
  say('Link copied.');
}

// Makes a link to pictures: files, or locked pictures of this user by their ids.
const linker = byId('linker');
const MOST_IN_LINK = 100;
function askForLink(sources, whom = '', times = 3) {
  if (sources.length > MOST_IN_LINK) return say(`A link can contain up to ${MOST_IN_LINK} photos. You selected ${sources.length}.`, true);
  const name = element('input', { required: true, maxlength: 64, placeholder: 'Grandma', autocomplete: 'off', value: whom });
  const often = element('input', { type: 'number', min: 1, max: MOST_VIEWS - 1, value: times });
  const days = element('input', { type: 'number', min: 1, max: 365, value: 30, required: true });
  const state = element('p', { role: 'status' });
  const make = async () => {
    if (![name, often, days].every((field) => field.reportValidity())) return;
    try {
      const copies = [];
      for (const source of sources) {
        state.textContent = `Preparing photo ${copies.length + 1} of ${sources.length}…`;
        const isFile = source instanceof File;
        const query = new URLSearchParams(isFile ? { name: source.name } : { image: source });
        copies.push(await (await call(`copy?${query}`, { method: 'POST', body: isFile ? source : undefined })).json());
        // The user may have closed the dialog meanwhile.
        if (!linker.open || !state.isConnected) return;
      }
      state.textContent = 'Creating link…';
      const asked = { copies, name: name.value.trim(), views: often.value ? often.valueAsNumber : null, days: days.valueAsNumber };
      const options = { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(asked) };
      if (sources[0] instanceof File) byId('files').value = '';
      showLink(asked.name, await (await call('link', options)).json());
      await refresh();
    } catch (error) {
      state.textContent = words(error);
    }
  };
  linker.replaceChildren(
    element('h2', { id: 'linker-title' }, sources.length === 1 ? 'Share this photo' : `Share ${sources.length} photos`),
    element('p', {}, 'Anyone with the link can open it in any browser.'),
    element('div', { class: 'fields' }, element('label', { class: 'grows' }, 'Recipient', name),
      element('label', {}, 'Views (blank for unlimited)', often), element('label', {}, 'Expires in (days)', days)),
    state,
    deeds(button('Create share link', make, { class: 'main' }), button('Cancel', () => linker.close())));
  linker.showModal();
  name.focus();
}

function showLink(name, { url, is_public }) {
  const copy = button('Copy', () => copyText(url).then(() => { copy.textContent = 'Copied'; }), { class: 'main' });
  linker.replaceChildren(
    element('h2', { id: 'linker-title' }, 'Link for ', aside(name)),
    element('input', { readonly: true, value: url, 'aria-label': 'Share link', onfocus: ({ target }) => target.select() }),
    is_public ? null : element('p', {}, 'This link works only on the computer that runs the node. To share it with others, set links.address there (see docs/links.md).'),
    deeds(copy, navigator.share ? button('Share', () => navigator.share({ url }).catch(() => {})) : null, button('Close', () => linker.close())));
  copy.focus();
}

byId('link').addEventListener('click', () => {
  if (byId('files').reportValidity()) askForLink([...byId('files').files], byId('to').value, byId('views').value);
});

// The dialog that shows a picture. `viewed` is the attempt to open one, with that picture's id.
const viewer = byId('viewer');
// What the dialog shows. It can fill the screen, and stays there while the user moves on.
const stage = element('div', { class: 'stage' });
viewer.append(stage);
let viewed = {};
// The pictures among which the dialog moves on, by their ids.
let row = [];
// What the page knows about each picture that can be opened.
const openable = new Map();
// The pictures that were opened since the dialog is there. Coming back to one of them spends nothing, because it is still here.
const opened = new Map();
const MOST_OPENED = 20;

viewer.addEventListener('close', () => {
  stage.replaceChildren();
  if (document.fullscreenElement) document.exitFullscreen();
  while (opened.size) forgetOldest();
  // Look for the button anew: the list may have been drawn again.
  (document.querySelector(`[data-image="${viewed.image}"]`) ?? byId('pictures-title')).focus();
});

function forgetOldest() {
  const [[image, { address }]] = opened;
  URL.revokeObjectURL(address);
  opened.delete(image);
}

// Makes the button that opens a picture. `left` is how many views the reader has left; null for the owner.
function opener(image, name, left, isUnseen = false) {
  openable.set(image, { name, left, isUnseen });
  const begin = ({ currentTarget }) => {
    row = [...currentTarget.closest('section').querySelectorAll('[data-image]')].map((other) => other.dataset.image);
    appeared = performance.now();
    offer(image);
  };
  return element('button', { type: 'button', class: left && 'main', 'aria-label': `Open ${name}`, 'data-image': image, onclick: begin }, 'Open');
}

// The next picture of the row that the user can see; the previous one for -1.
function neighbour(by) {
  let place = row.indexOf(viewed.image) + by;
  while (row[place] && !opened.has(row[place]) && !openable.has(row[place])) place += by;
  return row[place];
}

// Moves on to another picture. One that costs a view asks first.
async function move(by) {
  const image = neighbour(by);
  if (!image) return;
  if (opened.has(image)) {
    viewed = { image };
    await show(image);
  } else if (openable.get(image).left === null) {
    viewed = { image };
    await open(image);
  } else {
    offer(image);
  }
}

const ARROWS = { ArrowLeft: -1, ArrowRight: 1 };
viewer.addEventListener('keydown', (event) => {
  if (event.key === 'f' && !event.repeat && !event.altKey && !event.ctrlKey && !event.metaKey) stage.querySelector('[aria-keyshortcuts=f]')?.click();
  if (!ARROWS[event.key] || event.repeat || event.altKey || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  move(ARROWS[event.key]).catch(fail);
});

// The buttons below a picture or a question. Those that move on are there if there is more than one picture.
function choices(...buttons) {
  if (row.length < 2) return [deeds(...buttons)];
  const way = (name, by) => button(name, () => move(by), { disabled: !neighbour(by) });
  const place = element('span', { class: 'soft' }, `${row.indexOf(viewed.image) + 1} of ${row.length}`);
  return [deeds(...buttons, place), element('div', { class: 'ways' }, way('Previous', -1), way('Next', 1))];
}

// A click within this time after the dialog or a question appeared was meant for what lay there before: the second click of a double click.
const QUICK = 700;
let appeared = 0;
const isQuick = (since) => performance.now() - since < QUICK;
viewer.addEventListener('click', (event) => {
  if (!isQuick(appeared)) return;
  event.preventDefault();
  event.stopPropagation();
}, true);

// Says what opening a picture costs, and asks for confirmation.
function offer(image) {
  viewed = { image };
  const { name, left, isUnseen } = openable.get(image);
  const cost = left === 1 ? 'your last view' : `1 of your ${left} views`;
  const says = left === null ? [aside(name), ' is your photo. Opening it does not use a view.']
    : isUnseen ? [aside(name), ' was not displayed last time. Reopening it will not use a view.'] : ['Opening ', aside(name), ` will use ${cost}.`];
  const asked = performance.now();
  const agree = button('Open photo', async () => isQuick(asked) || open(image), { class: 'main' });
  stage.replaceChildren(
    element('h2', { id: 'viewer-title' }, 'Open this photo?'),
    element('p', {}, ...says),
    ...choices(agree, button('Cancel', () => viewer.close())));
  if (!viewer.open) viewer.showModal();
  agree.focus();
}

async function open(image) {
  const mine = viewed;
  byId('viewer-title').textContent = 'Opening…';
  try {
    const response = await call(`open?image=${image}`, { method: 'POST' });
    const file = await response.blob();
    // If the user has closed the dialog or moved on meanwhile, the picture opens at no cost next time.
    if (viewer.open && viewed === mine) {
      const [name, left] = [decodeURIComponent(response.headers.get('x-name')), response.headers.get('x-left')];
      if (opened.size === MOST_OPENED) forgetOldest();
      opened.set(image, { address: URL.createObjectURL(file), name, left });
      show(image);
    }
  } catch (error) {
    if (viewed === mine) viewer.close();
    throw error;
  } finally {
    await refresh();
  }
}

async function show(image) {
  const shown = opened.get(image);
  const { address, name, left } = shown;
  const seen = () => {
    if (shown.isSeen) return;
    shown.isSeen = true;
    call(`seen?image=${image}`, { method: 'POST', keepalive: true }).then(refresh).catch(fail);
  };
  const picture = element('img', { src: address, alt: name });
  const close = button('Close', () => viewer.close(), { class: 'main' });
  const save = element('a', { class: 'button', href: address, download: name, onclick: seen }, 'Save');
  const isLarge = () => Boolean(document.fullscreenElement);
  const enlarge = document.fullscreenEnabled
    ? button('Full screen', () => (isLarge() ? document.exitFullscreen() : stage.requestFullscreen()), { 'aria-keyshortcuts': 'f' }) : null;
  picture.addEventListener('dblclick', () => enlarge?.click());
  stage.replaceChildren(
    element('h2', { id: 'viewer-title' }, name),
    picture,
    element('p', {}, left ? `${views(Number(left))} left` : ''),
    ...choices(close, save, enlarge));
  close.focus();
  try {
    await picture.decode();
    // If the user has moved on before it was there, it opens again at no cost.
    if (picture.isConnected) seen();
  } catch {
    picture.replaceWith(element('p', {}, 'Your browser cannot display this format. Save the photo to open it in another app.'));
    save.focus();
  }
}

// The chosen files that are locked already. If another one fails, the next attempt skips them.
const done = new Set();
byId('files').addEventListener('change', () => done.clear());

byId('lock').addEventListener('submit', async (event) => {
  event.preventDefault();
  const submit = event.submitter ?? event.target.querySelector('button');
  // As for the commands, `bob=3` gives bob another number of views.
  const readers = byId('to').value.split(/[,;]/).map((reader) => reader.trim()).filter(Boolean);
  const to = readers.map((reader) => (reader.includes('=') ? reader : `${reader}=${byId('views').value}`)).join(',');
  const offeredTo = readers.length ? ` and offered to ${readers.map((reader) => reader.split('=')[0]).join(' and ')}` : '';
  submit.disabled = true;
  const files = [...byId('files').files].filter((file) => !done.has(file));
  const [locked, warnings, failed] = [[], [], new Reasons()];
  let areOffered = true;
  for (const [place, file] of files.entries()) {
    try {
      if (file.size > largest) throw new Error(`the file is ${mebibytes(file.size)}, but the limit is ${mebibytes(largest)}`);
      say(`Encrypting ${file.name}${files.length > 1 ? ` (${place + 1} of ${files.length})` : ''}…`);
      const preview = byId('preview').value;
      const query = new URLSearchParams({ name: file.name, to, ...(preview && { preview }) });
      const { file: as, is_offered, warning } = await (await call(`lock?${query}`, { method: 'POST', body: file })).json();
      done.add(file);
      areOffered &&= is_offered;
      locked.push(`${file.name} was encrypted as ${as}${is_offered ? offeredTo : ''}.`);
      if (warning) warnings.push(`Warning for ${file.name}: ${warning}.`);
    } catch (error) {
      // Go on with the other files. Those that failed stay chosen.
      failed.add(error, file.name);
    }
  }
  const isBad = failed.number > 0;
  const summary = locked.length > 1 ? [`${locked.length} photos were encrypted${areOffered ? offeredTo : ''}.`] : locked;
  const others = warnings.length > MOST_REASONS ? [`${warnings.length - MOST_REASONS} more had warnings.`] : [];
  say([...summary, ...failed.sentences('encrypted'), ...warnings.slice(0, MOST_REASONS), ...others].join(' '), isBad);
  if (!isBad) byId('files').value = '';
  submit.disabled = false;
  await refresh();
});

// Files may be dropped anywhere on the page. The focus then moves to the field for the readers.
for (const [kind, isOver] of [['dragover', true], ['dragleave', false], ['drop', false]]) {
  document.addEventListener(kind, (event) => {
    event.preventDefault();
    document.body.classList.toggle('dragged', isOver);
    if (kind !== 'drop' || !event.dataTransfer.files.length) return;
    byId('files').files = event.dataTransfer.files;
    byId('to').focus();
  });
}

// What the page said when a part of it could not be loaded. It goes away by itself once everything is there again.
let lost;
async function refresh() {
  try {
    await Promise.all([load('letters', letters), load('pictures', pictures), load('own', own)]);
    if (lost && byId('news').textContent === lost) say('');
    lost = null;
  } catch (error) {
    lost = words(error);
    fail(error);
  }
}
// Of many pictures the newest are there at once.
load('pictures', pictures, '?first=24').catch(() => {}).then(refresh);
// Look for new requests while the page is open, and for everything as long as something is missing.
setInterval(() => document.hidden || (lost ? refresh() : load('letters', letters).catch(refresh)), 10_000);
document.addEventListener('visibilitychange', () => document.hidden || refresh());
