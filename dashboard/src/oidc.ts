// Login through an OpenID Connect provider.

import type { User, UserManager } from 'oidc-client-ts'

import type { components } from './api/schema'

type Provider = components['schemas']['OidcConfig']

/** The state that is preserved across the redirect to the provider. */
interface RedirectState {
  page: string
  /** Whether this is a silent renewal of an expired login. */
  isRenewal: boolean
}

/** The prefix of the OIDC library's storage keys. */
const PREFIX = 'oidc.'

/** A token that expires within this time is renewed before use. */
const SPARE_MS = 30_000

function once<T>(make: () => Promise<T>): () => Promise<T> {
  let made: Promise<T> | undefined
  return () => (made ??= make())
}

const provider = once(async () => {
  const response = await fetch('/api/config').catch(() => undefined)
  const { oidc } = (response?.ok ? await response.json() : {}) as { oidc?: Provider }
  return oidc?.issuer ? oidc : undefined
})

const manager = once(async () => {
  const found = await provider()
  if (!found) return undefined
  const { UserManager, WebStorageStateStore } = await import('oidc-client-ts')
  return new UserManager({
    authority: found.issuer,
    // The node relays discovery and token requests, and adds the client secret.
    metadataUrl: '/api/login/metadata',
    client_id: found.clientId,
    redirect_uri: window.location.origin + import.meta.env.BASE_URL,
    scope: found.scope,
    userStore: new WebStorageStateStore({ store: localStorage, prefix: PREFIX }),
    // The library would track the access token's expiry, but the API uses the ID token.
    automaticSilentRenew: false,
  })
})

/** Returns the provider's host, or undefined if the cluster has no provider. */
export async function issuerHost(): Promise<string | undefined> {
  const found = await provider()
  return found && new URL(found.issuer).host
}

function redirectState(isRenewal: boolean): RedirectState {
  return { page: window.location.pathname + window.location.search, isRenewal }
}

export async function visitIssuer(): Promise<void> {
  await (await manager())?.signinRedirect({ state: redirectState(false) })
}

/** Completes a redirect from the provider, and returns whether it logged the user in. */
export async function completeRedirect(): Promise<boolean> {
  const query = new URLSearchParams(window.location.search)
  if (!query.has('state') || !(query.has('code') || query.has('error'))) return false
  const address = window.location.href
  window.history.replaceState(null, '', import.meta.env.BASE_URL)
  const users = await manager()
  if (!users) return false
  const { ErrorResponse } = await import('oidc-client-ts')
  const restoreUrl = (state: unknown): void => window.history.replaceState(null, '', (state as RedirectState).page)
  try {
    const user = await users.signinCallback(address)
    if (!user) return false
    restoreUrl(user.state)
    if (!expiresSoon(user)) return true
  } catch (error) {
    if (!(error instanceof ErrorResponse && error.state)) throw error
    restoreUrl(error.state)
    if (!(error.state as RedirectState).isRenewal) throw error
    forgetAccount()
    return false
  }
  forgetAccount()
  throw new Error('This login has already expired. Check this device’s clock.')
}

function expiresSoon(user: User): boolean {
  return user.profile.exp * 1000 - Date.now() < SPARE_MS
}

async function renewed(users: UserManager): Promise<User | null> {
  const { ErrorResponse } = await import('oidc-client-ts')
  const user = await users.getUser()
  // Another window may have renewed the token already.
  if (!user || !expiresSoon(user)) return user
  if (user.refresh_token) {
    try {
      const next = await users.signinSilent()
      if (next && !expiresSoon(next)) return next
    } catch (error) {
      if (!(error instanceof ErrorResponse)) throw error
    }
  }
  // Check that the provider is reachable, or the redirect would end on the browser's error page.
  const metadata = await fetch(users.settings.metadataUrl)
  if (!metadata.ok) throw new Error('The identity provider cannot be reached. Try again later.')
  // If the provider still has a session, it redirects back immediately.
  await users.signinRedirect({ prompt: 'none', state: redirectState(true) })
  return null
}

/** Returns a valid ID token. Renewals take a lock, because providers treat concurrent refreshes as token theft. */
export async function idToken(): Promise<string | undefined> {
  const users = await manager()
  const user = await users?.getUser()
  if (!users || !user) return undefined
  const fresh = expiresSoon(user) ? await navigator.locks.request('atoll-account', () => renewed(users)) : user
  return fresh?.id_token
}

export function forgetAccount(): void {
  for (const name of Object.keys(localStorage)) if (name.startsWith(PREFIX)) localStorage.removeItem(name)
}
