// Mantine's styles must come before those of the components.
import { theme, variables } from './theme/mantine'

import { MantineProvider } from '@mantine/core'
import { Notifications } from '@mantine/notifications'
import { QueryClient, QueryClientProvider } from '@tanstack/react-query'
import { StrictMode } from 'react'
import { createRoot } from 'react-dom/client'
import { BrowserRouter } from 'react-router'

import { ApiError } from './api/client'
import { App } from './App'
import { resume } from './session'

const queries = new QueryClient({
  defaultOptions: {
    queries: {
      // Events report most changes, and polling catches the rest.
      refetchInterval: 15_000,
      staleTime: 1_000,
      // Client errors are not retried.
      retry: (failures, error) => failures < 2 && !(error instanceof ApiError && error.status < 500),
    },
  },
})

const root = document.getElementById('root')
if (!root) throw new Error('the root element is missing')
const render = (failure?: unknown): void =>
  createRoot(root).render(
    <StrictMode>
      <MantineProvider theme={theme} cssVariablesResolver={variables} defaultColorScheme="auto">
        <Notifications position="bottom-right" />
        <QueryClientProvider client={queries}>
          <BrowserRouter basename="/dashboard">
            <App failure={failure} />
          </BrowserRouter>
        </QueryClientProvider>
      </MantineProvider>
    </StrictMode>,
  )
resume().then(() => render(), render)
