package base

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/alecthomas/kong"

	"github.com/starling-kv/starling/internal/auth/bearer"
	"github.com/starling-kv/starling/internal/auth/secret"
)

const (
	SchemeHTTP  = "http://"
	SchemeHTTPS = "https://"
)

// Caller is how a command speaks to nodes. It travels with the context of the command.
type Caller struct {
	Scheme     string
	RootCAs    *x509.CertPool // nil: those of the system
	HTTPClient *http.Client   // for questions about the cluster
	Token      string         // that it shows; empty: none
	Bearer     *bearer.Token  // the same, for questions about the cluster
}

type callerKey struct{}

// WithCaller returns a context that carries c.
func WithCaller(ctx context.Context, c Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerFrom returns the caller of ctx, which speaks no TLS unless the command line says so.
func CallerFrom(ctx context.Context) Caller {
	if c, ok := ctx.Value(callerKey{}).(Caller); ok {
		return c
	}
	return NewCaller("")
}

// NewCaller returns a caller that speaks no TLS, and shows a token; empty: none.
func NewCaller(token string) Caller {
	c := Caller{Scheme: SchemeHTTP, HTTPClient: defaultHTTPClient, Token: token, Bearer: new(bearer.Token)}
	c.Bearer.Set(token)
	return c
}

// URLFor returns the URL of a node that listens at address.
func URLFor(ctx context.Context, address string) string { return CallerFrom(ctx).Scheme + address }

// AfterApply has the command speak TLS if the command line asks for it in any way, and show
// who it is.
func (r ClusterFlags) AfterApply(ctx context.Context, k *kong.Context, env *Env) error {
	token, known, err := r.loadCredentials(env)
	if err != nil {
		return err
	}
	caller := NewCaller(token)
	var warned sync.Once
	ctx = bearer.OnExposure(WithCaller(ctx, caller), func(host string) {
		warned.Do(func() {
			Printf(env.Stderr, "starling: warning: %s asks for the access token over HTTP, where others may read it on its way: "+
				"speak HTTPS by --ca, with what starling ca prints\n", host)
		})
	})
	if r.CA != "" || known != nil || slices.ContainsFunc(r.Endpoint, IsHTTPS) {
		roots, err := r.loadRootCAs(known)
		if err != nil {
			return err
		}
		for i, n := range r.Endpoint {
			r.Endpoint[i] = ToHTTPS(n)
		}
		cfg := &tls.Config{RootCAs: roots}
		if known != nil {
			cfg.NextProtos = []string{secret.Protocol, "http/1.1"}
		}
		ctx = caller.WithTLS(ctx, cfg, r.hostNames())
	}
	k.BindTo(ctx, (*context.Context)(nil))
	return nil
}

// TokenVariable holds an access token.
const TokenVariable = EnvPrefix + "TOKEN"

// secretFileVariable names the file with the secret of the cluster, for nodes too.
const secretFileVariable = EnvPrefix + "SECRET_FILE"

// loadCredentials returns the token that the command shows, and the secrets that it knows. Flags
// count before variables, and a token before the secret.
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
		token = strings.TrimSpace(env.Getenv(TokenVariable))
		if file := env.Getenv(secretFileVariable); token == "" && file != "" {
			return loadSecretFromEnvFile(env, file)
		}
		return token, nil, nil
	}
	text, err := os.ReadFile(r.TokenFile)
	if err != nil {
		return "", nil, Usagef("--token-file: %w", err)
	}
	words := strings.Fields(string(text))
	if len(words) == 0 {
		return "", nil, Usagef("--token-file: %s is empty: starling token create prints a token", r.TokenFile)
	}
	return words[0], nil, nil
}

// loadSecretFromEnvFile reads the secret from the file that the variable names. The variable may be meant
// for a node, whose secret the user of this command cannot read: the command goes on without it.
func loadSecretFromEnvFile(env *Env, file string) (token string, known secret.Set, err error) {
	known, err = ReadSecrets(file, "")
	if unread, ok := errors.AsType[*fs.PathError](err); ok {
		Printf(env.Stderr, "starling: warning: going on without the secret that %s names: %v\n", secretFileVariable, unread)
		return "", nil, nil
	}
	if err != nil {
		return "", nil, err
	}
	return known.Admins().Token(), known, nil
}

// loadRootCAs are the authorities that nodes are trusted by: those of the secrets that the command
// knows, and of --ca, else of the system. Nil: those of the system alone.
func (r ClusterFlags) loadRootCAs(known secret.Set) (*x509.CertPool, error) {
	if r.CA == "" && known == nil {
		return nil, nil //nolint:nilnil // as crypto/tls has it
	}
	roots := x509.NewCertPool()
	if r.CA != "" {
		text, err := os.ReadFile(r.CA)
		if err != nil {
			return nil, Usagef("--ca: %w", err)
		}
		if !roots.AppendCertsFromPEM(text) {
			return nil, Usagef("--ca: %s holds no certificate: starling ca prints one", r.CA)
		}
	} else if system, err := x509.SystemCertPool(); err == nil { // else the machine trusts nobody
		roots = system
	}
	text, err := known.PEM()
	if err != nil {
		return nil, err
	}
	roots.AppendCertsFromPEM(text)
	return roots, nil
}

// hostNames are the names and addresses by which the user named nodes.
func (r ClusterFlags) hostNames() []string {
	hosts := make([]string, 0, len(r.Endpoint))
	for _, n := range r.Endpoint {
		if u, err := url.Parse(string(n)); err == nil {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// WithTLS has a command speak TLS with all nodes, by cfg. A node may show a certificate for one of
// hosts in place of its address: that for operators is on loopback, and few certificates name it.
func (c Caller) WithTLS(ctx context.Context, cfg *tls.Config, hosts []string) context.Context {
	c.Scheme, c.RootCAs, c.HTTPClient = SchemeHTTPS, cfg.RootCAs, &http.Client{Transport: &http.Transport{
		Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, TLSClientConfig: cfg,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return dialTLS(ctx, cfg, network, address, hosts)
		},
	}}
	return WithCaller(ctx, c)
}

// dialTLS connects to address. The node there proves that it is the host of address or, if its
// certificate does not name that, one of others.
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

func IsHTTPS(n NodeURL) bool { return strings.HasPrefix(string(n), SchemeHTTPS) }

func ToHTTPS(n NodeURL) NodeURL {
	_, address, _ := strings.Cut(string(n), "://")
	return NodeURL(SchemeHTTPS + address)
}

// ReadSecrets reads a file, or the variable, of which one is given. The secrets are in no
// error.
func ReadSecrets(path, variable string) (secret.Set, error) {
	source, text := SecretVariable, variable
	if path != "" {
		if variable != "" {
			return nil, Usagef("--secret-file and %s are both given: keep one", SecretVariable)
		}
		b, err := os.ReadFile(path)
		if err != nil {
			return nil, Usagef("--secret-file: %w", err)
		}
		source, text = path, string(b)
	}
	s, err := secret.Parse(text)
	if err != nil {
		return nil, Usagef("%s: %w", source, err)
	}
	return s, nil
}
