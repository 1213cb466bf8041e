import { Failure } from "../components/feedback.js";
import { Field, submit } from "../components/form.js";
import { request, savedToken, switchToken } from "../lib/api.js";
import { html } from "../lib/preact.js";
import { useAction } from "../lib/resource.js";

async function signIn(values) {
  const token = values.token.trim().replace(/^bearer\s+/i, "");
  if (!/^[!-~]+$/.test(token)) throw new Error("A token has only ASCII characters and no spaces");
  await request("GET", "v1/whoami", { token });
  switchToken(token);
}

/** Ask for a token. `error` says why the saved one, if any, was rejected. */
export function Login({ error }) {
  const login = useAction(signIn);
  return html`
    <main class="centered">
      <form class="card stack login" onSubmit=${submit(login.run)}>
        <h1 class="brand"><img src="icon.svg" alt="" />Sign in to Sprawl</h1>
        <${Field} label="Token or JWT" name="token" type="password" required autofocus />
        <${Failure} error=${login.error ?? (savedToken() && error)} />
        <button class="primary" disabled=${login.busy}>Sign in</button>
        <p class="muted">
          The token is kept in this tab only. Create one with <code>sprawlctl token create</code>.
          A password works only for Kafka clients.
        </p>
        ${!isSecureContext && html`<p class="muted">This connection is not encrypted.</p>`}
      </form>
    </main>`;
}
