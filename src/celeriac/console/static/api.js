// Requests to the console's server. All paths are relative, so the console can be mounted anywhere.

let clockOffset = 0;
/** What the enclosing site wants with each POST, such as a token against CSRF. */
let postHeaders = {};

/** What the server says about the app and the user. Null until `loadInfo` has returned. */
export let info = null;

/** The server's time in POSIX seconds. */
export const now = () => Date.now() / 1000 + clockOffset;

export function queryString(params) {
  const given = Object.entries(params).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

async function request(path, options) {
  // Without the user name and password that the address of the page may have, which fetch refuses.
  const url = new URL(`api/${path}`, location.origin + location.pathname);
  // Only a login redirects these requests. Its page must not be taken for an answer.
  const response = await fetch(url, { ...options, redirect: "manual" }).catch(() => {
    throw new Error("the console's server does not answer");
  });
  const body = await response.json().catch(() => null);
  if (!body) {
    const needsLogin = response.type === "opaqueredirect" || [401, 403].includes(response.status);
    if (needsLogin) throw Object.assign(new Error("your login has ended or changed; reload the page"), { status: 401 });
    throw Object.assign(new Error(`the server answered with status ${response.status}`), { status: response.status });
  }
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  if (body.now) clockOffset = body.now - Date.now() / 1000;
  postHeaders = body.post_headers ?? postHeaders;
  return body;
}

export const get = (path, params = {}) => request(path + queryString(params));

export async function loadInfo() {
  info = await get("info");
}

export const post = (path, body) =>
  request(path, { method: "POST", headers: { ...postHeaders, "Content-Type": "application/json" }, body: JSON.stringify(body) });
