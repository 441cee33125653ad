// The current user and organization. This module hides whether the user logged in with an API key, which the
// browser stores until logout, or through SSO.

import { forgetAccount, idToken, completeRedirect } from './oidc'

export { issuerHost, visitIssuer } from './oidc'

const KEY = 'atoll-key'
const ORGANIZATION = 'atoll-organization'
const INVITATION = 'atoll-invitation'

let key = localStorage.getItem(KEY)
let hasSession = key !== null

const offered = new URLSearchParams(window.location.hash.slice(1))
/** The key from a `#key=…` link. It only fills in the form, so that a link cannot log a user in. */
export const offeredKey = offered.get('key') ?? ''
/** The token from an `#invitation=…` link. The window keeps it during an SSO login. */
export const invitation = offered.get('invitation') ?? sessionStorage.getItem(INVITATION)
if (invitation) sessionStorage.setItem(INVITATION, invitation)
// Remove the credentials from the browser history.
if (offeredKey || invitation) window.history.replaceState(null, '', window.location.pathname + window.location.search)
// Changing only the fragment does not reload the page.
window.addEventListener('hashchange', restart)

/** Determines the current user. A failed SSO login throws and leaves the session unchanged. */
export async function resume(): Promise<void> {
  try {
    if (await completeRedirect()) forgetKey()
  } finally {
    hasSession = key !== null || (await idToken()) !== undefined
  }
}

export function isLoggedIn(): boolean {
  return hasSession
}

/** Returns the API key, if the user logged in with one. */
export function apiKey(): string | null {
  return key
}

/** Returns the user's API key or ID token. */
export async function token(): Promise<string | undefined> {
  const found = key ?? (await idToken())
  // The renewal failed, or another window has logged out.
  if (hasSession && !found) restart()
  return found
}

export async function credentials(): Promise<Record<string, string>> {
  const [found, organization] = [await token(), chosenOrganization()]
  return {
    ...(found ? { authorization: `Bearer ${found}` } : {}),
    ...(organization ? { 'x-daytona-organization-id': organization } : {}),
  }
}

/** A key belongs to one organization, while SSO users can switch between theirs. */
export function choosesOrganization(): boolean {
  return hasSession && key === null
}

/** Without a selection, the user's personal organization applies. */
export function chosenOrganization(): string | null {
  return choosesOrganization() ? localStorage.getItem(ORGANIZATION) : null
}

export function chooseOrganization(id: string): void {
  localStorage.setItem(ORGANIZATION, id)
  window.location.assign(import.meta.env.BASE_URL)
}

/** Called when the user is no longer a member of the selected organization. */
export function leaveOrganization(): void {
  localStorage.removeItem(ORGANIZATION)
  forgetKey()
  restart()
}

export function forgetInvitation(): void {
  sessionStorage.removeItem(INVITATION)
}

/** Reloads the page, so that none of the previous user's data stays in memory. */
export function restart(): void {
  window.location.reload()
}

function forgetKey(): void {
  key = null
  localStorage.removeItem(KEY)
}

export function logIn(newKey: string): void {
  forgetAccount()
  localStorage.removeItem(ORGANIZATION)
  localStorage.setItem(KEY, newKey)
  restart()
}

export function logOut(): void {
  forgetKey()
  forgetAccount()
  localStorage.removeItem(ORGANIZATION)
  restart()
}
