// Every page's script begins with this file. The code stands behind `#` in the printed address, a part that browsers never send.
const code = location.hash.slice(1) || sessionStorage.getItem('code') || '';
sessionStorage.setItem('code', code);
// Reload when the address of another run is opened in the same tab: only the code differs, so the browser does not do it.
addEventListener('hashchange', () => /^#[0-9a-f]{32}$/.test(location.hash) && location.reload());

// Calls the program that serves this page. If that refuses, throws an error with the program's text.
async function call(path, options = {}) {
  const response = await fetch(`/api/${path}`, { ...options, headers: { ...options.headers, 'x-code': code } });
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  return response;
}

// Makes an element. Users' text goes in as text, never as HTML.
function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith('on')) made.addEventListener(key.slice(2), value);
    else if (value !== false && value != null) made.setAttribute(key, value === true ? '' : value);
  }
  made.append(...children.filter((child) => child != null));
  return made;
}
