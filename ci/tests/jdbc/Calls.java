import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.sql.Array;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.Date;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.ResultSetMetaData;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Time;
import java.sql.Timestamp;
import java.sql.Types;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Calendar;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.TimeZone;
import java.util.stream.Collectors;

/** Makes the JDBC calls that it reads, one a line with tabs between the words, and prints each result as a line of JSON. */
public final class Calls {
  private static Connection connection;

  public static void main(String[] arguments) throws Exception {
    PrintStream output = new PrintStream(System.out, true, StandardCharsets.UTF_8);
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (String line; (line = input.readLine()) != null; ) {
      String[] words = line.split("\t", -1);
      Object result;
      try {
        result = Map.of("result", call(words[0], Arrays.copyOfRange(words, 1, words.length)));
      } catch (Throwable error) {
        result = Map.of("error", causes(error));
      }
      output.println(json(result));
    }
    // The driver leaves threads behind.
    System.exit(0);
  }

  private static Object call(String name, String[] words) throws Exception {
    switch (name) {
      case "connect":
        Connection next = DriverManager.getConnection(words[0]);
        if (connection != null) {
          connection.close();
        }
        connection = next;
        return true;
      case "transaction":
        connection.setReadOnly(true);
        connection.setAutoCommit(false);
        Object rows = call("execute", words);
        connection.commit();
        connection.rollback();
        connection.setAutoCommit(true);
        return rows;
      case "execute":
        try (Statement statement = connection.createStatement()) {
          return statement.execute(words[0]) ? rows(statement.getResultSet()) : List.of();
        }
      case "query", "labelled", "update", "executePrepared":
        try (PreparedStatement statement = connection.prepareStatement(words[0])) {
          for (int at = 1; at < words.length; at++) {
            set(statement, at, words[at].split(":", 2));
          }
          return switch (name) {
            case "query" -> rows(statement.executeQuery());
            case "labelled" -> labelled(statement.executeQuery());
            case "update" -> statement.executeUpdate();
            default -> statement.execute();
          };
        }
      case "batch":
        try (PreparedStatement statement = connection.prepareStatement(words[0])) {
          for (int row = 1; row < words.length; row++) {
            String[] setters = words[row].split(",");
            for (int at = 0; at < setters.length; at++) {
              set(statement, at + 1, setters[at].split(":", 2));
            }
            statement.addBatch();
          }
          return Arrays.stream(statement.executeBatch()).sum();
        }
      case "describe":
        try (PreparedStatement statement = connection.prepareStatement(words[0])) {
          return columns(statement.getMetaData());
        }
      case "getters":
        return getters();
      default:
        return metadata(name, words);
    }
  }

  private static void set(PreparedStatement statement, int at, String[] setter) throws SQLException {
    String text = setter[1];
    Calendar utc = Calendar.getInstance(TimeZone.getTimeZone("UTC"));
    switch (setter[0]) {
      case "null" -> statement.setNull(at, Types.NULL);
      case "boolean" -> statement.setBoolean(at, Boolean.parseBoolean(text));
      case "int" -> statement.setInt(at, Integer.parseInt(text));
      case "long" -> statement.setLong(at, Long.parseLong(text));
      case "float" -> statement.setFloat(at, Float.parseFloat(text));
      case "double" -> statement.setDouble(at, Double.parseDouble(text));
      case "decimal" -> statement.setBigDecimal(at, new BigDecimal(text));
      case "string" -> statement.setString(at, text);
      case "bytes" -> statement.setBytes(at, HexFormat.of().parseHex(text));
      case "date" -> statement.setDate(at, Date.valueOf(text));
      case "time" -> statement.setTime(at, Time.valueOf(text));
      case "timestamp" -> statement.setTimestamp(at, Timestamp.valueOf(text));
      case "instant" -> statement.setTimestamp(at, Timestamp.from(java.time.Instant.parse(text)), utc);
      default -> throw new IllegalArgumentException(setter[0]);
    }
  }

  /** Calls a method of the metadata. The word `null` is null, and an array has commas between its items. */
  private static Object metadata(String name, String[] words) throws Exception {
    for (Method method : DatabaseMetaData.class.getMethods()) {
      if (method.getName().equals(name) && method.getParameterCount() == words.length) {
        Object[] values = new Object[words.length];
        for (int at = 0; at < words.length; at++) {
          Class<?> type = method.getParameterTypes()[at];
          if (type == int.class) {
            values[at] = Integer.valueOf(words[at]);
          } else if (type == boolean.class) {
            values[at] = Boolean.valueOf(words[at]);
          } else if (!words[at].equals("null")) {
            values[at] = type == String[].class ? words[at].split(",") : words[at];
          }
        }
        Object result = method.invoke(connection.getMetaData(), values);
        return result instanceof ResultSet rows ? rows(rows) : result;
      }
    }
    throw new NoSuchMethodException(name);
  }

  /** What each method of the metadata returns that takes no argument, or how it fails. */
  private static Map<String, Object> getters() throws Exception {
    Map<String, Object> results = new LinkedHashMap<>();
    for (Method method : DatabaseMetaData.class.getMethods()) {
      if (method.getParameterCount() == 0 && !method.getName().equals("getConnection")) {
        try {
          Object result = method.invoke(connection.getMetaData());
          results.put(method.getName(), result instanceof ResultSet rows ? rows(rows) : result);
        } catch (InvocationTargetException error) {
          results.put(method.getName(), Map.of("error", causes(error.getCause())));
        }
      }
    }
    return results;
  }

  private static List<Object> rows(ResultSet rows) throws SQLException {
    try (rows) {
      List<Object> all = new ArrayList<>();
      while (rows.next()) {
        List<Object> row = new ArrayList<>();
        for (int at = 1; at <= rows.getMetaData().getColumnCount(); at++) {
          Object value = rows.getObject(at);
          row.add(value instanceof Array array ? Arrays.asList((Object[]) array.getArray()) : value);
        }
        all.add(row);
      }
      return all;
    }
  }

  private static List<Object> labelled(ResultSet rows) throws SQLException {
    try (rows) {
      List<Object> all = new ArrayList<>();
      while (rows.next()) {
        Map<String, Object> row = new LinkedHashMap<>();
        for (int at = 1; at <= rows.getMetaData().getColumnCount(); at++) {
          row.put(rows.getMetaData().getColumnLabel(at), rows.getObject(at));
        }
        all.add(row);
      }
      return all;
    }
  }

  private static List<Object> columns(ResultSetMetaData columns) throws SQLException {
    List<Object> all = new ArrayList<>();
    for (int at = 1; at <= columns.getColumnCount(); at++) {
      all.add(List.of(columns.getColumnLabel(at), columns.getColumnTypeName(at), columns.getPrecision(at), columns.getScale(at)));
    }
    return all;
  }

  private static String causes(Throwable error) {
    return error + (error.getCause() == null ? "" : "; " + causes(error.getCause()));
  }

  private static String json(Object value) {
    if (value instanceof Map<?, ?> map) {
      return map.entrySet().stream()
          .map(entry -> json(entry.getKey().toString()) + ":" + json(entry.getValue()))
          .collect(Collectors.joining(",", "{", "}"));
    }
    if (value instanceof List<?> list) {
      return list.stream().map(Calls::json).collect(Collectors.joining(",", "[", "]"));
    }
    if (value == null || value instanceof Boolean || value instanceof Number) {
      return String.valueOf(value);
    }
    String text = value instanceof byte[] bytes ? HexFormat.of().formatHex(bytes) : value.toString();
    return text.chars()
        .mapToObj(c -> c < ' ' || c == '"' || c == '\\' ? String.format("\\" + "u%04x", c) : String.valueOf((char) c))
        .collect(Collectors.joining("", "\"", "\""));
  }

  private Calls() {}
}
