import { Loader, Stack, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { type ReactNode, useEffect } from 'react'
import { useParams, useSearchParams } from 'react-router'

import { api, unwrap } from '../api/client'
import { ErrorAlert } from '../components/feedback'

/** The token lasts as long as the cookie that it sets, so that revoking the token also revokes the cookie. */
const TOKEN_TTL_SECONDS = 3600
const REDIRECT_LOOP_WINDOW_MS = 5_000

/** Returns the URL that sets the preview's cookie. `host` is untrusted, so it must be a domain of this preview. */
async function createPreviewLoginUrl(id: string, port: number, query: URLSearchParams): Promise<string> {
  const lastRedirectKey = `preview ${id} ${port} ${query.get('host')}`
  if (Date.now() - Number(sessionStorage.getItem(lastRedirectKey)) < REDIRECT_LOOP_WINDOW_MS) throw new Error('Allow cookies to open this preview.')
  const params = { path: { sandboxIdOrName: id, port }, query: { expiresInSeconds: TOKEN_TTL_SECONDS } }
  const { url, token, sandboxId } = await unwrap(api.GET('/sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url', { params }))
  const loginUrl = new URL('/.atoll/login', url.replace(token, sandboxId))
  const domain = (await unwrap(api.GET('/domains'))).find(({ name }) => name === query.get('host'))
  if (domain?.sandboxId === sandboxId && domain.port === port) loginUrl.hostname = domain.name
  loginUrl.search = `token=${token}&path=${encodeURIComponent(query.get('path') ?? '/')}`
  sessionStorage.setItem(lastRedirectKey, String(Date.now()))
  return loginUrl.href
}

/** Nodes redirect browsers here when they open a private preview without a credential. */
export function Preview(): ReactNode {
  const { id = '', port = '' } = useParams()
  const [query] = useSearchParams()
  const { data: loginUrl, error } = useQuery({ queryKey: ['preview', id, port], queryFn: () => createPreviewLoginUrl(id, Number(port), query), retry: false })
  useEffect(() => {
    if (loginUrl) window.location.replace(loginUrl)
  }, [loginUrl])
  return error ? (
    <Stack>
      <ErrorAlert error={error} />
      <Text>If the sandbox belongs to another organization, switch to it above and open the preview again.</Text>
    </Stack>
  ) : (
    <Loader aria-label="Opening the preview" />
  )
}
