package node

import (
	"crypto/tls"
	"net"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/deadline"
	"github.com/starling-kv/starling/internal/doctor"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/node/certificate"
)

// certificatePoll is how often the node looks after its certificate.
const certificatePoll = 2 * time.Second

// certificates are what clients are shown who come by HTTPS.
type certificates interface {
	Get(hello *tls.ClientHelloInfo) (*tls.Certificate, error)
	State() (what string, good bool)
}

// certify reads the operator's certificate, or has the node make its own.
func (n *Node) certify() error {
	own := &certificate.Own{Secrets: n.secrets, Names: n.names, Now: time.Now}
	n.shown = own
	if n.cfg.TLSCert != "" {
		files, err := certificate.ReadFiles(n.running, n.cfg.TLSCert, n.cfg.TLSKey, time.Now)
		if err != nil {
			return configError("%w", err)
		}
		n.shown = files
		n.serving.Go(func() { files.Run(n.running) })
	}
	n.secured = tlsport.New(&tls.Config{
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if slices.Contains(hello.SupportedProtos, secret.Protocol) {
				return own.Get(hello)
			}
			return n.shown.Get(hello)
		},
		MinVersion: tls.VersionTLS12,
		NextProtos: []string{"http/1.1"},
		// One record for what is written at once, not one for each packet.
		DynamicRecordSizingDisabled: true,
	})
	return nil
}

// watchCertificate logs when what clients are shown turns bad, and good again.
func (n *Node) watchCertificate() {
	for was := true; n.running.Err() == nil; _ = deadline.Sleep(n.running, certificatePoll) {
		what, good := n.shown.State()
		switch {
		case was && !good:
			n.log.Warn("the certificate for HTTPS needs care", zap.String("certificate", what), doctor.Certificate.Field())
		case good && !was:
			n.log.Info("the certificate for HTTPS is good again", zap.String("certificate", what))
		}
		was = good
	}
}

// names returns where the node is reached, as far as it knows.
func (n *Node) names() certificate.Names {
	hosts := []string{n.cfg.AdvertiseHost}
	for _, address := range []string{n.cfg.Listen, n.cfg.Admin} {
		host, _, _ := net.SplitHostPort(address) // it was checked
		hosts = append(hosts, host)
	}
	for _, name := range n.cfg.Web.AllowedHosts {
		if name != "*" {
			hosts = append(hosts, name)
		}
	}
	return certificate.NamesOf(n.cfg.Name, hosts...)
}
