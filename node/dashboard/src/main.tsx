// Mantine's styles must come before those of the components.
import { cssVariablesResolver, theme } from './theme/mantine'

import { MantineProvider } from '@mantine/core'
import { Notifications } from '@mantine/notifications'
import { QueryClient, QueryClientProvider } from '@tanstack/react-query'
import { StrictMode } from 'react'
import { createRoot } from 'react-dom/client'
import { BrowserRouter } from 'react-router'

import { ApiError } from './api/client'
import { App } from './App'
import { restoreSession } from './session'

const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      // Events report most changes, and polling catches the rest.
      refetchInterval: 15_000,
      staleTime: 1_000,
      // Client errors are not retried.
      retry: (failureCount, error) => failureCount < 2 && !(error instanceof ApiError && error.status < 500),
    },
  },
})

const root = document.getElementById('root')
if (!root) throw new Error('the root element is missing')
const render = (ssoError?: unknown): void =>
  createRoot(root).render(
    <StrictMode>
      <MantineProvider theme={theme} cssVariablesResolver={cssVariablesResolver} defaultColorScheme="auto">
        <Notifications position="bottom-right" />
        <QueryClientProvider client={queryClient}>
          <BrowserRouter basename="/dashboard">
            <App ssoError={ssoError} />
          </BrowserRouter>
        </QueryClientProvider>
      </MantineProvider>
    </StrictMode>,
  )
restoreSession().then(() => render(), render)
