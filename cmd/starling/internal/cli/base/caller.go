package base

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/internal/auth/bearer"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/auth/secretfile"
)

// The URL prefixes that a Caller can use.
const (
	SchemeHTTP  = "http://"
	SchemeHTTPS = "https://"
)

// Caller holds the transport and the credentials that a command uses to talk to nodes. It is carried in the
// command's context.
type Caller struct {
	Scheme     string
	RootCAs    *x509.CertPool // trusted CAs; nil means the system's CAs
	HTTPClient *http.Client   // client for admin and cluster-state requests
	Token      string         // access token; empty if there is none
	Bearer     *bearer.Token  // attaches the access token to requests sent with HTTPClient

	hasSecret bool             // RootCAs and Token come from a cluster secret
	files     *credentialFiles // nil unless the credentials are those of the command line
}

type callerKey struct{}

// WithCaller returns a context that carries c.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerFrom returns the Caller in ctx, with the current contents of its credential files. If there is none, it returns
// one that uses plain HTTP and no token.
func CallerFrom(ctx context.Context) Caller {
	c, ok := ctx.Value(callerKey{}).(Caller)
	switch {
	case !ok:
		return NewCaller("")
	case c.files != nil:
		return c.files.refreshCaller()
	}
	return c
}

// NewCaller returns a Caller that uses plain HTTP and sends the given access token, unless the token is
// empty.
func NewCaller(token string) Caller {
	c := Caller{Scheme: SchemeHTTP, HTTPClient: defaultHTTPClient, Token: token, Bearer: new(bearer.Token)}
	c.Bearer.Set(token)
	return c
}

// MaySendToken reports whether all the endpoints may get the access token. See [bearer.Token.MaySendTo].
func (c Caller) MaySendToken(endpoints ...string) bool {
	return !slices.ContainsFunc(endpoints, func(endpoint string) bool {
		u, err := url.Parse(endpoint)
		return err != nil || !c.Bearer.MaySendTo(u)
	})
}

// URLFor returns the base URL of the node at address, with the scheme of the Caller in ctx.
func URLFor(ctx context.Context, address string) string { return CallerFrom(ctx).Scheme + address }

// AfterApply is a kong hook that loads the credentials and binds a context with the resulting Caller.
func (r *ClusterFlags) AfterApply(ctx context.Context, k *kong.Context, env *Env, readNode ReadNodeFunc) error {
	if err := r.applyNodeConfig(env, readNode); err != nil {
		return err
	}
	ctx, err := r.attachCaller(ctx, env)
	if err == nil {
		k.BindTo(ctx, (*context.Context)(nil))
	}
	return err
}

// attachCaller returns a context with a Caller that follows changes of the command's credential files.
func (r ClusterFlags) attachCaller(ctx context.Context, env *Env) (context.Context, error) {
	quiet := &Env{Getenv: env.Getenv, Stderr: io.Discard}
	files := &credentialFiles{paths: r.listCredentialFiles(env), load: func() (Caller, error) { return r.loadCaller(quiet) }}
	files.versions = statFiles(files.paths) // before the files are read, so that no change is missed
	caller, err := r.loadCaller(env)
	if err != nil {
		return nil, err
	}
	if caller.Scheme == SchemeHTTPS {
		for i, n := range r.Endpoint {
			r.Endpoint[i] = ToHTTPS(n)
		}
	}
	caller.files = files
	files.current = caller
	return WithCaller(ctx, caller), nil
}

// loadCaller reads the credentials. The Caller uses TLS if the command has a CA file, the cluster secret or an https endpoint.
func (r ClusterFlags) loadCaller(env *Env) (Caller, error) {
	token, known, err := r.loadCredentials(env)
	if err != nil {
		return Caller{}, err
	}
	caller := NewCaller(token)
	caller.hasSecret = known != nil
	if r.AllowTokenOverHTTP {
		caller.Bearer.PlainHosts = r.hostNames()
	}
	if r.CA == "" && known == nil && !slices.ContainsFunc(r.Endpoint, IsHTTPS) {
		return caller, nil
	}
	roots, err := r.loadRootCAs(known)
	cfg := &tls.Config{RootCAs: roots}
	if known != nil {
		cfg.NextProtos = []string{secret.Protocol, "http/1.1"}
	}
	return caller.switchToTLS(cfg, r.hostNames()), err
}

// TokenVariable is the environment variable that holds an access token.
const TokenVariable = EnvPrefix + "TOKEN"

// secretFileVariable is the environment variable that names the cluster's secret file. Nodes read the same
// variable.
const secretFileVariable = EnvPrefix + "SECRET_FILE"

// loadCredentials returns the access token to send and the cluster secrets, if any were given. Flags take
// precedence over environment variables. Among the variables, a token takes precedence over a secret.
func (r ClusterFlags) loadCredentials(env *Env) (token string, known secret.Set, err error) {
	switch {
	case r.SecretFile != "" && r.TokenFile != "":
		return "", nil, Usagef("--secret-file and --token-file are both given: keep one")
	case r.SecretFile != "":
		if known, err = ReadSecrets(r.SecretFile, ""); err != nil {
			return "", nil, err
		}
		return known.Admins().Token(), known, nil
	case r.TokenFile == "":
		if token = strings.TrimSpace(env.Getenv(TokenVariable)); token != "" {
			return token, nil, nil
		}
		return loadSecretFromEnv(env)
	}
	text, err := ReadTextFile(r.TokenFile)
	if err != nil {
		return "", nil, Usagef("--token-file: %w", err)
	}
	words := strings.Fields(string(text))
	if len(words) == 0 {
		return "", nil, Usagef("--token-file: %s is empty: create a token with starling token create", r.TokenFile)
	}
	return words[0], nil, nil
}

// loadSecretFromEnv reads the secret file that STARLING_SECRET_FILE names, or else STARLING_SECRET, as in a node's container. An
// unreadable file causes only a warning, because the variable may have been set for a node that runs as another user.
func loadSecretFromEnv(env *Env) (token string, known secret.Set, err error) {
	switch file, text := env.Getenv(secretFileVariable), env.Getenv(SecretVariable); {
	case file != "":
		known, err = ReadSecrets(file, "")
	case text != "":
		known, err = ReadSecrets("", text)
	default:
		return "", nil, nil
	}
	if unread, ok := errors.AsType[*fs.PathError](err); ok {
		Printf(env.Stderr, "starling: warning: continuing without the secret file in %s: %v\n", secretFileVariable, unread)
		return "", nil, nil
	}
	if err != nil {
		return "", nil, err
	}
	return known.Admins().Token(), known, nil
}

// loadRootCAs returns the CAs to trust: those derived from the cluster secrets, plus those in the --ca file.
// Without --ca, the system's CAs are added instead. It returns nil if only the system's CAs apply.
func (r ClusterFlags) loadRootCAs(known secret.Set) (*x509.CertPool, error) {
	if r.CA == "" && known == nil {
		return nil, nil //nolint:nilnil // nil selects the system's CAs in crypto/tls
	}
	roots := x509.NewCertPool()
	if r.CA != "" {
		text, err := ReadTextFile(r.CA)
		if err != nil {
			return nil, Usagef("--ca: %w", err)
		}
		if !roots.AppendCertsFromPEM(text) {
			return nil, Usagef("--ca: %s holds no certificate: get the cluster's with starling ca", r.CA)
		}
	} else if system, err := x509.SystemCertPool(); err == nil { // if the system's CAs cannot be loaded, trust only the cluster's
		roots = system
	}
	text, err := known.PEM()
	if err != nil {
		return nil, err
	}
	roots.AppendCertsFromPEM(text)
	return roots, nil
}

// hostNames returns the host names or IP addresses of the endpoints that the user gave.
func (r ClusterFlags) hostNames() []string {
	hosts := make([]string, 0, len(r.Endpoint))
	for _, n := range r.Endpoint {
		if u, err := url.Parse(string(n)); err == nil {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// WithTLS returns a context whose Caller uses TLS with cfg for all nodes. A node's certificate is also
// accepted if it is for one of the given hosts instead of the dialed address, because admin ports listen on
// loopback, which few certificates include.
func (c Caller) WithTLS(ctx context.Context, cfg *tls.Config, hosts []string) context.Context {
	c.files = nil // they describe the other transport
	return WithCaller(ctx, c.switchToTLS(cfg, hosts))
}

func (c Caller) switchToTLS(cfg *tls.Config, hosts []string) Caller {
	c.Scheme, c.RootCAs, c.HTTPClient = SchemeHTTPS, cfg.RootCAs, &http.Client{Transport: &http.Transport{
		Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, TLSClientConfig: cfg,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return dialTLS(ctx, cfg, network, address, hosts)
		},
	}}
	c.HTTPClient.CheckRedirect = checkRedirect
	return c
}

// checkRedirect follows only redirects to HTTPS, because net/http would repeat the token over plain HTTP to the same host.
func checkRedirect(next *http.Request, via []*http.Request) error {
	const maxRedirects = 10
	if next.URL.Scheme != "https" || len(via) >= maxRedirects {
		return http.ErrUseLastResponse
	}
	return nil
}

// dialTLS opens a TLS connection to address. If the node's certificate does not cover the host in address,
// dialTLS accepts a certificate for one of the hosts in others.
func dialTLS(ctx context.Context, cfg *tls.Config, network, address string, others []string) (net.Conn, error) {
	conn, err := (&tls.Dialer{Config: cfg}).DialContext(ctx, network, address)
	for _, host := range others {
		if _, misnamed := errors.AsType[x509.HostnameError](err); !misnamed {
			return conn, err
		}
		as := cfg.Clone()
		as.ServerName = host
		if other, failed := (&tls.Dialer{Config: as}).DialContext(ctx, network, address); failed == nil {
			return other, nil
		}
	}
	return conn, err
}

// IsHTTPS reports whether n has the scheme https.
func IsHTTPS(n NodeURL) bool { return strings.HasPrefix(string(n), SchemeHTTPS) }

// ToHTTPS returns n with the scheme https.
func ToHTTPS(n NodeURL) NodeURL {
	_, address, _ := strings.Cut(string(n), "://")
	return NodeURL(SchemeHTTPS + address)
}

// ReadSecrets parses the cluster secrets from the file at path, or from variable, which is the value of an
// environment variable. It is an error to give both. Errors never contain a secret.
func ReadSecrets(path, variable string) (secret.Set, error) {
	source, text := SecretVariable, variable
	if path != "" {
		if variable != "" {
			return nil, Usagef("--secret-file and %s are both given: keep one", SecretVariable)
		}
		content, err := secretfile.Read(path)
		if err != nil {
			return nil, Usagef("--secret-file: %w", err)
		}
		source, text = path, content
	}
	s, err := secret.Parse(text)
	if err != nil {
		return nil, Usagef("%s: %w", source, err)
	}
	return s, nil
}
