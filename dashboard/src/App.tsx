import type { ReactNode } from 'react'

import { Invited } from './pages/Invited'
import { LogIn } from './pages/LogIn'
import { apiKey, invitation, isLoggedIn, offeredKey } from './session'
import { Shell } from './shell/Shell'

/** `failure` is the error of a failed SSO login. */
export function App({ failure }: { failure?: unknown }): ReactNode {
  const isInUse = offeredKey === '' || offeredKey === apiKey()
  if (invitation) return <Invited token={invitation} failure={failure} />
  return isLoggedIn() && isInUse ? <Shell /> : <LogIn failure={failure} />
}
