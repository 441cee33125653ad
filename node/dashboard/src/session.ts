// The current user and organization. This module hides whether the user logged in with an API key, which the
// browser stores until logout, or through SSO.

import { clearOidcStorage, completeRedirect, getIdToken } from './oidc'

export { getIssuerHost, startSsoLogin } from './oidc'

const API_KEY_STORAGE_KEY = 'atoll-key'
const ORGANIZATION_STORAGE_KEY = 'atoll-organization'
const INVITATION_STORAGE_KEY = 'atoll-invitation'

let currentApiKey = localStorage.getItem(API_KEY_STORAGE_KEY)
let hasSession = currentApiKey !== null

const hashParams = new URLSearchParams(window.location.hash.slice(1))
/** The key from a `#key=…` link. It only fills in the form, so that a link cannot log a user in. */
export const apiKeyFromUrl = hashParams.get('key') ?? ''
/** The token from an `#invitation=…` link. Session storage preserves it across the SSO redirect. */
export const invitationToken = hashParams.get('invitation') ?? sessionStorage.getItem(INVITATION_STORAGE_KEY)
if (invitationToken) sessionStorage.setItem(INVITATION_STORAGE_KEY, invitationToken)
// Remove the credentials from the browser history.
if (apiKeyFromUrl || invitationToken) window.history.replaceState(null, '', window.location.pathname + window.location.search)
// Browsers do not reload when only the fragment changes, so reload to read a new key or invitation link.
window.addEventListener('hashchange', reloadPage)

/** Determines the current user. A failed SSO login throws and leaves the session unchanged. */
export async function restoreSession(): Promise<void> {
  try {
    if (await completeRedirect()) clearApiKey()
  } finally {
    hasSession = currentApiKey !== null || (await getIdToken()) !== undefined
  }
}

export function isLoggedIn(): boolean {
  return hasSession
}

/** Returns the API key, if the user logged in with one. */
export function getApiKey(): string | null {
  return currentApiKey
}

/** Returns the user's API key or ID token. */
export async function getToken(): Promise<string | undefined> {
  const token = currentApiKey ?? (await getIdToken())
  if (token || !hasSession) return token
  // The user has logged out, or the renewal failed. The caller's request would fail, so it waits for the reload.
  return new Promise(reloadPage)
}

export async function getAuthHeaders(): Promise<Record<string, string>> {
  const [token, organization] = [await getToken(), getSelectedOrganizationId()]
  return {
    ...(token ? { authorization: `Bearer ${token}` } : {}),
    ...(organization ? { 'x-daytona-organization-id': organization } : {}),
  }
}

/** A key belongs to one organization, while SSO users can switch between theirs. */
export function canSwitchOrganization(): boolean {
  return hasSession && currentApiKey === null
}

/** Returns the organization that an SSO user selected, or `null` to use the credential's default organization. */
export function getSelectedOrganizationId(): string | null {
  return canSwitchOrganization() ? localStorage.getItem(ORGANIZATION_STORAGE_KEY) : null
}

export function switchOrganization(id: string): void {
  localStorage.setItem(ORGANIZATION_STORAGE_KEY, id)
  window.location.assign(import.meta.env.BASE_URL)
}

/** Clears the selected organization and the API key, then reloads. Call this when the user's membership has ended. */
export function resetOrganization(): void {
  localStorage.removeItem(ORGANIZATION_STORAGE_KEY)
  clearApiKey()
  reloadPage()
}

export function clearInvitation(): void {
  sessionStorage.removeItem(INVITATION_STORAGE_KEY)
}

/** Reloads the page, so that none of the previous user's data stays in memory. */
export function reloadPage(): void {
  window.location.reload()
}

function clearApiKey(): void {
  currentApiKey = null
  localStorage.removeItem(API_KEY_STORAGE_KEY)
}

export function logIn(newKey: string): void {
  clearOidcStorage()
  localStorage.removeItem(ORGANIZATION_STORAGE_KEY)
  localStorage.setItem(API_KEY_STORAGE_KEY, newKey)
  reloadPage()
}

export function logOut(): void {
  clearApiKey()
  clearOidcStorage()
  localStorage.removeItem(ORGANIZATION_STORAGE_KEY)
  reloadPage()
}
