import { Button, Loader, Stack, Text, TextInput } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type FormEvent, type ReactNode, useState } from 'react'

import { api, unwrap } from '../api/client'
import { CodeBlock } from '../components/CodeBlock'
import { ErrorAlert } from '../components/feedback'
import { LoginLayout } from '../components/LoginLayout'
import { SsoButton } from '../components/SsoButton'
import { formatRelativeTime } from '../components/values'
import { clearInvitation, isLoggedIn, logIn, logOut, reloadPage, switchOrganization } from '../session'
import { LogIn } from './LogIn'

interface Membership {
  organizationId: string
  organizationName: string
  key?: string | null
}

interface AcceptInvitationProps {
  token: string
  /** The error of a failed SSO login. */
  ssoError?: unknown
}

/** The page behind an invitation link. Opening it does not accept the invitation. */
export function AcceptInvitation({ token, ssoError }: AcceptInvitationProps): ReactNode {
  const [showKeyLogin, setShowKeyLogin] = useState(false)
  const [membership, setMembership] = useState<Membership>()
  const { data: invitation, error } = useQuery({
    queryKey: ['invitation'],
    queryFn: () => unwrap(api.POST('/invitations/read', { body: { token } })),
    refetchInterval: false,
    refetchOnWindowFocus: false,
  })
  const dismiss = (): void => {
    clearInvitation()
    reloadPage()
  }
  if (membership?.key) return <NewApiKeyNotice membership={membership} apiKey={membership.key} />
  if (showKeyLogin) return <LogIn />
  return (
    <LoginLayout>
      <ErrorAlert error={error ?? ssoError} />
      {invitation ? (
        <>
          <Text>
            {invitation.invitedBy} invites {invitation.email} to <b>{invitation.organizationName}</b>, as{' '}
            {invitation.role === 'owner' ? 'an owner' : 'a member'}.
          </Text>
          <Text c="dimmed">
            The invitation expires {formatRelativeTime(invitation.expiresAt)}.
          </Text>
          <JoinForm token={token} organizationName={invitation.organizationName} onJoined={setMembership} />
          {isLoggedIn() ? (
            <Button variant="default" onClick={logOut}>
              Use a different account
            </Button>
          ) : (
            <>
              <SsoButton />
              <Button variant="default" onClick={() => setShowKeyLogin(true)}>
                Log in with an existing key
              </Button>
            </>
          )}
        </>
      ) : error ? null : (
        <Loader aria-label="Loading" />
      )}
      <Button variant="subtle" onClick={dismiss}>
        {error ? 'Continue' : 'Not now'}
      </Button>
    </LoginLayout>
  )
}

interface JoinFormProps {
  token: string
  organizationName: string
  onJoined: (membership: Membership) => void
}

function JoinForm({ token, organizationName, onJoined }: JoinFormProps): ReactNode {
  const [name, setName] = useState('')
  const [error, setError] = useState<unknown>()
  const [isSubmitting, setSubmitting] = useState(false)
  const { data: currentUser } = useQuery({ queryKey: ['me'], queryFn: () => unwrap(api.GET('/users/me')), enabled: isLoggedIn() })
  const handleSubmit = async (event: FormEvent): Promise<void> => {
    event.preventDefault()
    setSubmitting(true)
    try {
      const membership = await unwrap(api.POST('/invitations/redeem', { body: { token, name: name || undefined } }))
      clearInvitation()
      if (membership.key) onJoined(membership)
      else switchOrganization(membership.organizationId)
    } catch (cause) {
      setError(cause)
      setSubmitting(false)
    }
  }
  return (
    <form onSubmit={(event) => void handleSubmit(event)}>
      <Stack>
        {isLoggedIn() ? (
          <Text>You are logged in{currentUser ? ` as ${currentUser.name || currentUser.email}` : ''}.</Text>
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
        <ErrorAlert error={error} />
        <Button type="submit" loading={isSubmitting}>
          {isLoggedIn() ? `Join ${organizationName}` : 'Join and get an API key'}
        </Button>
      </Stack>
    </form>
  )
}

function NewApiKeyNotice({ membership, apiKey }: { membership: Membership; apiKey: string }): ReactNode {
  return (
    <LoginLayout>
      <Text>
        You are now a member of <b>{membership.organizationName}</b>.
      </Text>
      <Text>Save this API key now. It will not be shown again.</Text>
      <CodeBlock text={apiKey} />
      <Button onClick={() => logIn(apiKey)}>Log in with this key</Button>
      {isLoggedIn() ? (
        <Button variant="subtle" onClick={reloadPage}>
          Keep my current login
        </Button>
      ) : null}
    </LoginLayout>
  )
}
