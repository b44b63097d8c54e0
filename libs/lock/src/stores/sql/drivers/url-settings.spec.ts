import { Client } from 'pg';
import { readStoreUrl } from '../../store-url.js';
import { sourceOfUrl } from './url-settings.js';

const read = (url: string, options?: object) =>
  sourceOfUrl(readStoreUrl('url', url, ['postgres', 'mysql']), options);

describe('the URL of a managed database', () => {
  it('leaves the certificate of the options to pg, and its other parameters', () => {
    const { url, options } = read('postgres://127.0.0.1/shop?sslmode=require&options=-c%20x%3D1', {
      ssl: { ca: 'ours' },
    });
    expect(new Client({ ...options, connectionString: url })).toMatchObject({
      connectionParameters: { ssl: { ca: 'ours' }, options: '-c x=1' },
    });
  });

  it('keeps its sslmode without such options', () => {
    const url = 'postgres://127.0.0.1/shop?sslmode=verify-full';
    expect([read(url).url, read(url, { ssl: false }).url]).toEqual([url, url]);
  });

  it.each([
    ['ssl-mode=REQUIRED', { rejectUnauthorized: false }],
    ['ssl-mode=VERIFY_CA', {}],
    ['sslaccept=strict', { verifyIdentity: true }],
    ['ssl-mode=DISABLED', undefined],
  ])('tells mysql2 what %s means', (query, ssl) => {
    expect(read(`mysql://127.0.0.1/shop?${query}`)).toEqual({
      url: 'mysql://127.0.0.1/shop?',
      options: { ssl },
    });
  });

  it.each([
    ['VERIFY_IDENTITY', { ca: 'ours' }, { ca: 'ours', verifyIdentity: true }],
    ['VERIFY_IDENTITY', { ca: 'ours', verifyIdentity: false }, { ca: 'ours', verifyIdentity: false }],
    ['VERIFY_CA', { ca: 'ours' }, { ca: 'ours' }],
    ['REQUIRED', 'Amazon RDS', 'Amazon RDS'],
  ])('joins %s and the option ssl: %j', (mode, given, ssl) => {
    expect(read(`mysql://127.0.0.1/shop?ssl-mode=${mode}`, { ssl: given }).options).toEqual({ ssl });
  });

  it('makes mysql2 check the certificate with ssl=true', () => {
    expect(read('mysql://127.0.0.1/shop?ssl=true').options).toEqual({ ssl: {} });
  });

  it('is refused with an unknown mode, instead of connecting without TLS', () => {
    expect(() => read('mysql://127.0.0.1/shop?ssl-mode=requierd')).toThrow(/ssl-mode of url must be/);
  });
});
