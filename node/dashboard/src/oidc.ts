// Login through an OpenID Connect provider.

import type { User, UserManager } from 'oidc-client-ts'

import type { components } from './api/schema'

type OidcConfig = components['schemas']['OidcConfig']

/** The state that is preserved across the redirect to the provider. */
interface RedirectState {
  page: string
  /** Whether this is a silent renewal of an expired login. */
  isRenewal: boolean
}

/** The prefix of the OIDC library's storage keys. */
const STORAGE_PREFIX = 'oidc.'

/** A token that expires within this time is renewed before use. */
const EXPIRY_MARGIN_MS = 30_000

function once<T>(factory: () => Promise<T>): () => Promise<T> {
  let cached: Promise<T> | undefined
  return () => (cached ??= factory())
}

const getOidcConfig = once(async () => {
  const response = await fetch('/api/config').catch(() => undefined)
  const { oidc } = (response?.ok ? await response.json() : {}) as { oidc?: OidcConfig }
  return oidc?.issuer ? oidc : undefined
})

const getUserManager = once(async () => {
  const config = await getOidcConfig()
  if (!config) return undefined
  const { UserManager, WebStorageStateStore } = await import('oidc-client-ts')
  return new UserManager({
    authority: config.issuer,
    // The node relays discovery and token requests, and adds the client secret.
    metadataUrl: '/api/login/metadata',
    client_id: config.clientId,
    redirect_uri: window.location.origin + import.meta.env.BASE_URL,
    scope: config.scope,
    userStore: new WebStorageStateStore({ store: localStorage, prefix: STORAGE_PREFIX }),
    // The library would track the access token's expiry, but the API uses the ID token.
    automaticSilentRenew: false,
  })
})

/** Returns the provider's host, or undefined if the cluster has no provider. */
export async function getIssuerHost(): Promise<string | undefined> {
  const config = await getOidcConfig()
  return config && new URL(config.issuer).host
}

function redirectState(isRenewal: boolean): RedirectState {
  return { page: window.location.pathname + window.location.search, isRenewal }
}

export async function startSsoLogin(): Promise<void> {
  await (await getUserManager())?.signinRedirect({ state: redirectState(false) })
}

/** Completes a redirect from the provider, and returns whether it logged the user in. */
export async function completeRedirect(): Promise<boolean> {
  const query = new URLSearchParams(window.location.search)
  if (!query.has('state') || !(query.has('code') || query.has('error'))) return false
  const callbackUrl = window.location.href
  window.history.replaceState(null, '', import.meta.env.BASE_URL)
  const userManager = await getUserManager()
  if (!userManager) return false
  const { ErrorResponse } = await import('oidc-client-ts')
  const restoreUrl = (state: unknown): void => window.history.replaceState(null, '', (state as RedirectState).page)
  try {
    const user = await userManager.signinCallback(callbackUrl)
    if (!user) return false
    restoreUrl(user.state)
    if (!expiresSoon(user)) return true
  } catch (error) {
    if (!(error instanceof ErrorResponse && error.state)) throw error
    restoreUrl(error.state)
    if (!(error.state as RedirectState).isRenewal) throw error
    clearOidcStorage()
    return false
  }
  clearOidcStorage()
  throw new Error('This login has already expired. Check this device’s clock.')
}

function expiresSoon(user: User): boolean {
  return user.profile.exp * 1000 - Date.now() < EXPIRY_MARGIN_MS
}

async function renewUser(userManager: UserManager): Promise<User | null> {
  const { ErrorResponse } = await import('oidc-client-ts')
  const user = await userManager.getUser()
  // Another window may have renewed the token already.
  if (!user || !expiresSoon(user)) return user
  if (user.refresh_token) {
    try {
      const renewedUser = await userManager.signinSilent()
      if (renewedUser && !expiresSoon(renewedUser)) return renewedUser
    } catch (error) {
      if (!(error instanceof ErrorResponse)) throw error
    }
  }
  // Check that the provider is reachable, or the redirect would end on the browser's error page.
  const metadata = await fetch(userManager.settings.metadataUrl)
  if (!metadata.ok) throw new Error('The identity provider cannot be reached. Try again later.')
  // If the provider still has a session, it redirects back immediately.
  await userManager.signinRedirect({ prompt: 'none', state: redirectState(true) })
  return null
}

/** Returns a valid ID token. Renewals take a lock, because providers treat concurrent refreshes as token theft. */
export async function getIdToken(): Promise<string | undefined> {
  const userManager = await getUserManager()
  const user = await userManager?.getUser()
  if (!userManager || !user) return undefined
  const validUser = expiresSoon(user) ? await navigator.locks.request('atoll-account', () => renewUser(userManager)) : user
  return validUser?.id_token
}

export function clearOidcStorage(): void {
  for (const name of Object.keys(localStorage)) if (name.startsWith(STORAGE_PREFIX)) localStorage.removeItem(name)
}
