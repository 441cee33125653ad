import { Button, Loader, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type FormEvent, type ReactNode, useState } from 'react'

import { api, bodyOf } from '../api/client'
import { CodeBlock } from '../components/CodeBlock'
import { Failed } from '../components/feedback'
import { LoginLayout } from '../components/LoginLayout'
import { SsoButton } from '../components/SsoButton'
import { ago } from '../components/values'
import { chooseOrganization, forgetInvitation, isLoggedIn, logIn, logOut, restart } from '../session'
import { LogIn } from './LogIn'

interface Joined {
  organizationId: string
  organizationName: string
  key?: string | null
}

interface InvitedProps {
  token: string
  /** The error of a failed SSO login. */
  failure?: unknown
}

/** The page behind an invitation link. Opening it does not accept the invitation. */
export function Invited({ token, failure }: InvitedProps): ReactNode {
  const [hasKey, setHasKey] = useState(false)
  const [joined, setJoined] = useState<Joined>()
  const { data: invitation, error } = useQuery({
    queryKey: ['invitation'],
    queryFn: () => bodyOf(api.POST('/invitations/read', { body: { token } })),
    refetchInterval: false,
    refetchOnWindowFocus: false,
  })
  const leave = (): void => {
    forgetInvitation()
    restart()
  }
  if (joined?.key) return <FirstKey joined={joined} value={joined.key} />
  if (hasKey) return <LogIn />
  return (
    <LoginLayout>
      <Failed error={error ?? failure} />
      {invitation ? (
        <>
          <Text>
            {invitation.invitedBy} invites {invitation.email} to <b>{invitation.organizationName}</b>, as{' '}
            {invitation.role === 'owner' ? 'an owner' : 'a member'}.
          </Text>
          <Text c="dimmed">
            The invitation expires {ago(invitation.expiresAt)}.
          </Text>
          <Join token={token} name={invitation.organizationName} onJoined={setJoined} />
          {isLoggedIn() ? (
            <Button variant="default" onClick={logOut}>
              Use a different account
            </Button>
          ) : (
            <>
              <SsoButton />
              <Button variant="default" onClick={() => setHasKey(true)}>
                Log in with an existing key
              </Button>
            </>
          )}
        </>
      ) : error ? null : (
        <Loader aria-label="Loading" />
      )}
      <Button variant="subtle" onClick={leave}>
        {error ? 'Continue' : 'Not now'}
      </Button>
    </LoginLayout>
  )
}

interface JoinProps {
  token: string
  /** The organization's name. */
  name: string
  onJoined: (joined: Joined) => void
}

function Join({ token, name: organization, onJoined }: JoinProps): ReactNode {
  const [name, setName] = useState('')
  const [error, setError] = useState<unknown>()
  const [busy, setBusy] = useState(false)
  const { data: me } = useQuery({ queryKey: ['me'], queryFn: () => bodyOf(api.GET('/users/me')), enabled: isLoggedIn() })
  const submit = async (event: FormEvent): Promise<void> => {
    event.preventDefault()
    setBusy(true)
    try {
      const joined = await bodyOf(api.POST('/invitations/redeem', { body: { token, name: name || undefined } }))
      forgetInvitation()
      if (joined.key) onJoined(joined)
      else chooseOrganization(joined.organizationId)
    } catch (failure) {
      setError(failure)
      setBusy(false)
    }
  }
  return (
    <form onSubmit={(event) => void submit(event)}>
      <Stack>
        {isLoggedIn() ? (
          <Text>You are logged in{me ? ` as ${me.name || me.email}` : ''}.</Text>
        ) : (
          <TextInput
            label="Your name"
            value={name}
            onChange={(event) => setName(event.currentTarget.value)}
            autoComplete="name"
            required
            data-autofocus
          />
        )}
        <Failed error={error} />
        <Button type="submit" loading={busy}>
          {isLoggedIn() ? `Join ${organization}` : 'Join and get an API key'}
        </Button>
      </Stack>
    </form>
  )
}

function FirstKey({ joined, value }: { joined: Joined; value: string }): ReactNode {
  return (
    <LoginLayout>
      <Text>
        You are now a member of <b>{joined.organizationName}</b>.
      </Text>
      <Text>Save this API key now. It will not be shown again.</Text>
      <CodeBlock text={value} />
      <Button onClick={() => logIn(value)}>Log in with this key</Button>
      {isLoggedIn() ? (
        <Button variant="subtle" onClick={restart}>
          Keep my current login
        </Button>
      ) : null}
    </LoginLayout>
  )
}
