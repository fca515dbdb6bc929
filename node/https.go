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

// certificatePollInterval is how often the node looks after its certificate.
const certificatePollInterval = 2 * time.Second

// certificateSource are what clients are shown who come by HTTPS.
type certificateSource interface {
	Get(hello *tls.ClientHelloInfo) (*tls.Certificate, error)
	State() (what string, good bool)
}

// initTLS reads the operator's certificate, or has the node make its own.
func (n *Node) initTLS() error {
	own := &certificate.Own{Secrets: n.currentSecrets, Names: n.certificateNames, Now: time.Now}
	n.certificate = own
	if n.cfg.TLSCert != "" {
		files, err := certificate.ReadFiles(n.running, n.cfg.TLSCert, n.cfg.TLSKey, time.Now)
		if err != nil {
			return configError("%w", err)
		}
		n.certificate = files
		n.serving.Go(func() { files.Run(n.running) })
	}
	n.tlsPort = tlsport.New(&tls.Config{
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			if slices.Contains(hello.SupportedProtos, secret.Protocol) {
				return own.Get(hello)
			}
			return n.certificate.Get(hello)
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
	for wasGood := true; n.running.Err() == nil; _ = deadline.Sleep(n.running, certificatePollInterval) {
		state, good := n.certificate.State()
		switch {
		case wasGood && !good:
			n.log.Warn("the certificate for HTTPS needs care", zap.String("certificate", state), doctor.Certificate.Field())
		case good && !wasGood:
			n.log.Info("the certificate for HTTPS is good again", zap.String("certificate", state))
		}
		wasGood = good
	}
}

// certificateNames returns where the node is reached, as far as it knows.
func (n *Node) certificateNames() certificate.Names {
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
