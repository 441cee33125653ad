// The steps by which JetBrains Gateway deploys a backend, with sshj, its SSH library. The backend is a web server: JetBrains' own is in no registry.
// Arguments: a node's host, its SSH port and a token.

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Random;
import java.util.stream.IntStream;
import net.schmizz.keepalive.KeepAliveProvider;
import net.schmizz.sshj.DefaultConfig;
import net.schmizz.sshj.SSHClient;
import net.schmizz.sshj.connection.channel.direct.Parameters;
import net.schmizz.sshj.connection.channel.direct.Session;
import net.schmizz.sshj.sftp.SFTPClient;
import net.schmizz.sshj.transport.verification.PromiscuousVerifier;
import net.schmizz.sshj.userauth.method.AuthNone;

public class Gateway {
  static final String HOME = ".cache/JetBrains/RemoteDev";

  public static void main(String[] arguments) throws Exception {
    byte[] backend = new byte[20_000_000];
    new Random(1).nextBytes(backend);
    int port;
    try (SSHClient ssh = connect(arguments)) {
      expect("Linux", run(ssh, "$SHELL -l -c 'uname -s'"));
      upload(ssh, backend);
      String digest = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(backend));
      expect(digest + " 755", run(ssh, "cd " + HOME + "; echo $(sha256sum <backend | cut -c-64) $(stat -c %a backend)"));
      port = Integer.parseInt(run(ssh, "cd " + HOME + "; setsid nohup python3 -u -m http.server --bind 127.0.0.1 0 >log 2>&1 </dev/null & "
          + "timeout 60 sh -c 'until grep -oP \"port \\K\\d+\" log; do sleep 0.1; done'"));
    }
    // The next day.
    try (SSHClient ssh = connect(arguments); ServerSocket local = new ServerSocket(0, 8, InetAddress.getLoopbackAddress())) {
      forward(ssh, local, port);
      URI address = URI.create("http://127.0.0.1:" + local.getLocalPort() + "/backend");
      List<Boolean> arrived = IntStream.range(0, 4).parallel().mapToObj(number -> Arrays.equals(backend, download(address))).toList();
      expect(List.of(true, true, true, true), arrived);
      // It ends a connection on which five of its keep-alives were not answered.
      Thread.sleep(8_000);
      expect("daytona", run(ssh, "whoami"));
    }
    System.out.println("STORY COMPLETE");
    System.exit(0);
  }

  static SSHClient connect(String[] arguments) throws IOException {
    DefaultConfig config = new DefaultConfig();
    config.setKeepAliveProvider(KeepAliveProvider.KEEP_ALIVE);
    SSHClient ssh = new SSHClient(config);
    ssh.getConnection().getKeepAlive().setKeepAliveInterval(1);
    ssh.addHostKeyVerifier(new PromiscuousVerifier());
    ssh.connect(arguments[0], Integer.parseInt(arguments[1]));
    ssh.auth(arguments[2], new AuthNone());
    return ssh;
  }

  static String run(SSHClient ssh, String command) throws IOException {
    try (Session session = ssh.startSession()) {
      Session.Command running = session.exec(command);
      String said = new String(running.getInputStream().readAllBytes()).strip();
      running.join();
      expect(0, running.getExitStatus());
      return said;
    }
  }

  static void upload(SSHClient ssh, byte[] backend) throws IOException {
    try (SFTPClient sftp = ssh.newSFTPClient()) {
      String folder = sftp.canonicalize(".") + "/" + HOME;
      sftp.mkdirs(folder);
      Path file = Files.write(Path.of(System.getenv("TMPDIR"), "backend"), backend);
      sftp.put(file.toString(), folder + "/backend.part");
      sftp.chmod(folder + "/backend.part", 0755);
      sftp.rename(folder + "/backend.part", folder + "/backend");
    }
  }

  static void forward(SSHClient ssh, ServerSocket local, int port) {
    Parameters ends = new Parameters("127.0.0.1", local.getLocalPort(), "127.0.0.1", port);
    new Thread(() -> {
      try {
        ssh.newLocalPortForwarder(ends, local).listen();
      } catch (IOException closed) {
        // A download says so if it was too early.
      }
    }).start();
  }

  static byte[] download(URI address) {
    try {
      return address.toURL().openStream().readAllBytes();
    } catch (IOException error) {
      throw new AssertionError(error);
    }
  }

  static void expect(Object expected, Object seen) {
    if (!expected.equals(seen)) throw new AssertionError("expected " + expected + ", saw " + seen);
  }
}
