// The login form. The password and the token are kept only until the page is closed or reloaded.

import { useLayoutEffect, useRef, useState } from "preact/hooks";

import { NoResponseError, RpcError, logIn, serverInfo } from "./gateway.js";
import { SeverityIcon, html } from "./components.js";

export function LoginForm() {
  const [errorMessage, setErrorMessage] = useState("");
  const [isPending, setIsPending] = useState(false);
  const userField = useRef(/** @type {HTMLInputElement | null} */ (null));
  // `autofocus` works only once per page load.
  useLayoutEffect(() => userField.current?.focus(), []);
  /** @param {SubmitEvent} event */
  const submit = async (event) => {
    event.preventDefault();
    const form = /** @type {HTMLFormElement} */ (event.target);
    const formData = new FormData(form);
    setIsPending(true);
    setErrorMessage("");
    try {
      await logIn(String(formData.get("user")), String(formData.get("password")));
    } catch (error) {
      setErrorMessage(describeLoginError(error));
      setIsPending(false);
      const field = /** @type {HTMLInputElement} */ (form.elements.namedItem("password"));
      field.focus();
      field.select();
    }
  };
  return html`<form class="login" onSubmit=${submit}>
    <h1>Log in to ${serverInfo.cluster}</h1>
    <label>User<input type="text" name="user" autocomplete="username" autocapitalize="none" spellcheck=${false} required ref=${userField} /></label>
    <label
      >Password<input
        type="password"
        name="password"
        autocomplete="current-password"
        required
        aria-describedby="wrong"
    /></label>
    <p id="wrong" role="alert">${errorMessage && html`<span class="marked failing"><${SeverityIcon} severity="FAILING" /> ${errorMessage}</span>`}</p>
    <button type="submit" disabled=${isPending}>${isPending ? "Logging in" : "Log in"}</button>
    <p class="quiet">Your login is not stored. You need to log in again after you reload the page.</p>
  </form>`;
}

/** @param {unknown} error */
function describeLoginError(error) {
  if (!(error instanceof RpcError)) return String(error);
  if (error instanceof NoResponseError) return `${error.message}.`;
  if (/authentication failed/.test(error.message)) return "Wrong user name or password.";
  return error.isTransient ? "The cluster cannot check your password at the moment. Try again." : error.message;
}
