package reverse

import "net"

var ReadRequest = readRequest

func (k *Connector) Fails(node string) bool { return k.fails(node) }

func (r *Relayer) Limit(all, perSite int) { r.limit, r.limitPerSite = all, perSite }

func Framed(c net.Conn, retire func()) net.Conn { return &framed{Conn: c, retire: retire} }

func Join(caller, site net.Conn) {
	j := &joined{caller: caller, site: site, count: func(float64) {}}
	j.run()
	j.abort()
}
