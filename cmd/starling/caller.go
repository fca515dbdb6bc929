package main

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
	plain  = "http://"
	secure = "https://"
)

// caller is how a command speaks to nodes. It travels with the context of the command.
type caller struct {
	scheme string
	roots  *x509.CertPool // nil: those of the system
	client *http.Client   // for questions about the cluster
	token  string         // that it shows; empty: none
	shown  *bearer.Token  // the same, for questions about the cluster
}

type callerKey struct{}

// callerOf returns the caller of ctx, which speaks no TLS unless the command line says so.
func callerOf(ctx context.Context) caller {
	if c, ok := ctx.Value(callerKey{}).(caller); ok {
		return c
	}
	return newCaller("")
}

// newCaller returns a caller that speaks no TLS, and shows a token; empty: none.
func newCaller(token string) caller {
	c := caller{scheme: plain, client: lookClient, token: token, shown: new(bearer.Token)}
	c.shown.Set(token)
	return c
}

// urlOf returns the URL of a node that listens at address.
func urlOf(ctx context.Context, address string) string { return callerOf(ctx).scheme + address }

// AfterApply has the command speak TLS if the command line asks for it in any way, and show
// who it is.
func (r reach) AfterApply(ctx context.Context, k *kong.Context, w *world) error {
	token, known, err := r.credentials(w)
	if err != nil {
		return err
	}
	who := newCaller(token)
	var warned sync.Once
	ctx = bearer.OnExposure(context.WithValue(ctx, callerKey{}, who), func(host string) {
		warned.Do(func() {
			sayf(w.stderr, "starling: warning: %s asks for the access token over HTTP, where others may read it on its way: "+
				"speak HTTPS by --ca, with what starling ca prints\n", host)
		})
	})
	if r.CA != "" || known != nil || slices.ContainsFunc(r.Endpoint, isSecure) {
		roots, err := r.roots(known)
		if err != nil {
			return err
		}
		for i, n := range r.Endpoint {
			r.Endpoint[i] = secured(n)
		}
		cfg := &tls.Config{RootCAs: roots}
		if known != nil {
			cfg.NextProtos = []string{secret.Protocol, "http/1.1"}
		}
		ctx = who.overTLS(ctx, cfg, r.hosts())
	}
	k.BindTo(ctx, (*context.Context)(nil))
	return nil
}

// tokenVariable holds an access token.
const tokenVariable = envPrefix + "TOKEN"

// secretFileVariable names the file with the secret of the cluster, for nodes too.
const secretFileVariable = envPrefix + "SECRET_FILE"

// credentials returns the token that the command shows, and the secrets that it knows. Flags
// count before variables, and a token before the secret.
func (r reach) credentials(w *world) (token string, known secret.Set, err error) {
	switch {
	case r.SecretFile != "" && r.TokenFile != "":
		return "", nil, usage("--secret-file and --token-file are both given: keep one")
	case r.SecretFile != "":
		if known, err = readSecrets(r.SecretFile, ""); err != nil {
			return "", nil, err
		}
		return known.Admins().Token(), known, nil
	case r.TokenFile == "":
		token = strings.TrimSpace(w.getenv(tokenVariable))
		if file := w.getenv(secretFileVariable); token == "" && file != "" {
			return byVariable(w, file)
		}
		return token, nil, nil
	}
	text, err := os.ReadFile(r.TokenFile)
	if err != nil {
		return "", nil, usage("--token-file: %w", err)
	}
	words := strings.Fields(string(text))
	if len(words) == 0 {
		return "", nil, usage("--token-file: %s is empty: starling token create prints a token", r.TokenFile)
	}
	return words[0], nil, nil
}

// byVariable reads the secret from the file that the variable names. The variable may be meant
// for a node, whose secret the user of this command cannot read: the command goes on without it.
func byVariable(w *world, file string) (token string, known secret.Set, err error) {
	known, err = readSecrets(file, "")
	if unread, ok := errors.AsType[*fs.PathError](err); ok {
		sayf(w.stderr, "starling: warning: going on without the secret that %s names: %v\n", secretFileVariable, unread)
		return "", nil, nil
	}
	if err != nil {
		return "", nil, err
	}
	return known.Admins().Token(), known, nil
}

// roots are the authorities that nodes are trusted by: those of the secrets that the command
// knows, and of --ca, else of the system. Nil: those of the system alone.
func (r reach) roots(known secret.Set) (*x509.CertPool, error) {
	if r.CA == "" && known == nil {
		return nil, nil //nolint:nilnil // as crypto/tls has it
	}
	roots := x509.NewCertPool()
	if r.CA != "" {
		text, err := os.ReadFile(r.CA)
		if err != nil {
			return nil, usage("--ca: %w", err)
		}
		if !roots.AppendCertsFromPEM(text) {
			return nil, usage("--ca: %s holds no certificate: starling ca prints one", r.CA)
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

// hosts are the names and addresses by which the user named nodes.
func (r reach) hosts() []string {
	hosts := make([]string, 0, len(r.Endpoint))
	for _, n := range r.Endpoint {
		if u, err := url.Parse(string(n)); err == nil {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

// overTLS has a command speak TLS with all nodes, by cfg. A node may show a certificate for one of
// hosts in place of its address: that for operators is on loopback, and few certificates name it.
func (c caller) overTLS(ctx context.Context, cfg *tls.Config, hosts []string) context.Context {
	c.scheme, c.roots, c.client = secure, cfg.RootCAs, &http.Client{Transport: &http.Transport{
		Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, TLSClientConfig: cfg,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return dialTLS(ctx, cfg, network, address, hosts)
		},
	}}
	return context.WithValue(ctx, callerKey{}, c)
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

func isSecure(n nodeURL) bool { return strings.HasPrefix(string(n), secure) }

func secured(n nodeURL) nodeURL {
	_, address, _ := strings.Cut(string(n), "://")
	return nodeURL(secure + address)
}
