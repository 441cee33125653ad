import type { ReactNode } from 'react'

import { AcceptInvitation } from './pages/AcceptInvitation'
import { LogIn } from './pages/LogIn'
import { apiKeyFromUrl, getApiKey, invitationToken, isLoggedIn } from './session'
import { Shell } from './shell/Shell'

/** `ssoError` is set if an SSO login has just failed. */
export function App({ ssoError }: { ssoError?: unknown }): ReactNode {
  // A `#key=…` link with a different key shows the login form, even to a logged-in user.
  const hasNoNewKey = apiKeyFromUrl === '' || apiKeyFromUrl === getApiKey()
  if (invitationToken) return <AcceptInvitation token={invitationToken} ssoError={ssoError} />
  return isLoggedIn() && hasNoNewKey ? <Shell /> : <LogIn ssoError={ssoError} />
}
