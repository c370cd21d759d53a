// Builds elements without HTML strings, and updates parts of the page in place. An element that is still wanted is
// never replaced, so focus, selection, scrolling, open details and half-written input survive.

const SVG = "http://www.w3.org/2000/svg";
const DRAWN = new Set(["svg", "g", "path", "circle", "line", "text", "title"]);
const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onkeydown", "ontoggle"];
const OWN = new Set(["open"]); // attributes that the user changes

// h("a.quiet", {href: "#/"}, "text", child, ...). Whatever is null or false is left out; text is always text.
export function h(name, properties, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = DRAWN.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  for (const [key, value] of Object.entries(properties ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (HANDLERS.includes(key)) element[key] = value;
    else if (key === "style") for (const [rule, to] of Object.entries(value)) element.style.setProperty(rule, to);
    else if (key === "class") element.setAttribute("class", [...classes, value].join(" "));
    else element.setAttribute(key, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

export function show(place, ...children) {
  const wanted = document.createElement("div");
  wanted.append(...children.flat(Infinity).filter(Boolean));
  const active = document.activeElement;
  updateChildren(place, wanted);
  if (active !== document.activeElement && active?.isConnected) active.focus({ preventScroll: true }); // it was moved
}

function update(old, wanted) {
  for (const { name } of [...old.attributes]) {
    if (!wanted.hasAttribute(name) && !OWN.has(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) === value || OWN.has(name)) continue;
    if (name === "style") old.style.cssText = wanted.style.cssText; // the CSP forbids a style attribute
    else old.setAttribute(name, value);
  }
  for (const handler of HANDLERS) if (old[handler] !== wanted[handler]) old[handler] = wanted[handler];
  if (old.type === "checkbox") old.checked = wanted.hasAttribute("checked");
  if (old.nodeName !== "TEXTAREA") updateChildren(old, wanted);
}

function updateChildren(old, wanted) {
  const keyed = new Map([...old.children].filter((child) => child.id).map((child) => [child.id, child]));
  let next = old.firstChild;
  for (const child of [...wanted.childNodes]) {
    let match = child.id ? keyed.get(child.id) : next;
    if (!child.id) while (match?.id) match = match.nextSibling;
    if (match && match.nodeName === child.nodeName) {
      if (match === next) next = next.nextSibling;
      else old.insertBefore(match, next);
      if (match.nodeType === Node.ELEMENT_NODE) update(match, child);
      else if (match.data !== child.data) match.data = child.data;
    } else {
      old.insertBefore(child, next);
    }
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}
