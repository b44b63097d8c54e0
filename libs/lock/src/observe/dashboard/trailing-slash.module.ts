import { Inject, Module, type NestModule, type OnModuleInit } from '@nestjs/common';
import { HttpAdapterHost } from '@nestjs/core';
import { DASHBOARD_SETTINGS, type DashboardSettings } from './lock-dashboard.controller.js';

/** The methods of Fastify that are needed to redirect the dashboard's URL with a trailing slash. */
interface Fastify {
  addHook(name: 'onRoute', hook: (route: { readonly url: string }) => void): unknown;
  get(url: string, handler: (request: unknown, reply: Reply) => void): unknown;
}

interface Reply {
  code(status: number): Reply;
  header(name: string, value: string): Reply;
  send(): unknown;
}

const SCRIPT = 'page.js';

/**
 * On Fastify, redirects `/locks/` to `/locks`. Fastify treats those as two routes, and Nest strips the trailing slash from a controller's
 * path. This is a redirect and not a second copy of the page, so that the application's guards and middleware always apply.
 */
@Module({})
export class TrailingSlashModule implements NestModule, OnModuleInit {
  /** The dashboard's URLs with a trailing slash, including the application's prefixes. */
  private readonly folders = new Set<string>();
  private readonly segments: readonly string[];

  constructor(
    @Inject(HttpAdapterHost) private readonly host: HttpAdapterHost,
    @Inject(DASHBOARD_SETTINGS) { path }: DashboardSettings,
  ) {
    this.segments = path.split('/').filter(Boolean);
  }

  /**
   * Starts to collect the dashboard's full URLs, with all prefixes, as Fastify registers them. Nest calls `configure` before it adds the
   * routes.
   */
  configure(): void {
    const ending = `/${this.segments.join('/')}/${SCRIPT}`;
    this.fastify?.addHook('onRoute', ({ url }) => {
      if (url.endsWith(ending)) this.folders.add(url.slice(0, -SCRIPT.length));
    });
  }

  onModuleInit(): void {
    // The location is relative, so that the redirect works behind a proxy.
    const location = `../${this.segments.at(-1)}`;
    for (const folder of this.folders) {
      try {
        this.fastify?.get(folder, (_, reply) => void reply.code(302).header('location', location).send());
      } catch (error) {
        // Ignore the error if Fastify already has a route for the URL with the slash, as it does with `ignoreTrailingSlash`.
        if (!/already declared/.test(String(error))) throw error;
      }
    }
  }

  private get fastify(): Fastify | undefined {
    const { httpAdapter } = this.host;
    return httpAdapter?.getType() === 'fastify' ? httpAdapter.getInstance<Fastify>() : undefined;
  }
}
